"""Data sets, and how their samples are divided among the nodes."""

from teleport_bench.data.dataset import Dataset, Split, split_by_class
from teleport_bench.data.in_memory import dataset_of, load, samples_of
from teleport_bench.data.samples import Samples

__all__ = ["Dataset", "Samples", "Split", "dataset_of", "load", "samples_of", "split_by_class"]
