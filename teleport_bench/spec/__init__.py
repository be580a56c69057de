"""One run: its settings (`RunSpec`), and the components built from them (`Run`)."""

from teleport_bench.core.earlier_names import forward_names
from teleport_bench.spec.run import Run, RunSpec

__all__ = ["Run", "RunSpec"]

__getattr__ = forward_names(__name__)
