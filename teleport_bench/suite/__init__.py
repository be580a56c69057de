"""Suite files: read, checked and expanded into runs."""

from teleport_bench.core.earlier_names import forward_names
from teleport_bench.suite.suite import Suite

__all__ = ["Suite"]

__getattr__ = forward_names(__name__)
