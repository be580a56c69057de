"""Data sets, and how their samples are divided among the nodes.

- dataset.py, samples.py, sets.py: data in memory and on a device; read these first
- partition.py, uneven.py: which node has which samples
- digits.py, kjv.py: data that come with installed packages
- places.py, watched.py: where a user's files are, and whether they have changed
- hub.py, source.py, decoding.py, text.py: images and texts from the hub or a folder
- libsvm.py, npz.py, leaf.py, tabular/: formats of files
- in_memory.py, conventions.py: a user's tensors and data sets
- survey.py: the options that a user's files call for
"""

from teleport_bench.data.dataset import Dataset, Split, split_by_class
from teleport_bench.data.in_memory import dataset_of, load, samples_of
from teleport_bench.data.samples import Samples

__all__ = ["Dataset", "Samples", "Split", "dataset_of", "load", "samples_of", "split_by_class"]
