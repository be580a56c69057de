"""Tables in files: their format is recognised, and their columns are converted to numbers."""

from teleport_bench.data.tabular import columns

__all__ = ["columns"]  # it registers the data set `table`
