"""Python bindings of the C++ library that computes gradients, metrics and rounds on the CPU.

The library is compiled once, when the package is installed (`teleport_kernels.build`), and works
for all supported models and shapes. For small networks it is about ten times as fast as torch,
whose per-call overhead then exceeds the arithmetic.

Parameters are tensors of shape (rows, P), with one row of P parameters for each simulated model.
Most functions here only prepare a `Call`, which is executed later and can be replayed from a
`Tape`.
"""

from teleport_bench.core.machine import cores
from teleport_bench.native.calls import (
    Call,
    Rows,
    Table,
    available,
    checked,
    dense,
    identity,
    pool_alone,
)
from teleport_bench.native.chain import NativeNetwork
from teleport_bench.native.operations import COMPRESSORS, NativeQuadratic, adamw, combine, compress
from teleport_bench.native.tape import Buffers, Recorded, Tape, Watch, remembered

__all__ = [
    "COMPRESSORS",
    "Buffers",
    "Call",
    "NativeNetwork",
    "NativeQuadratic",
    "Recorded",
    "Rows",
    "Table",
    "Tape",
    "Watch",
    "adamw",
    "available",
    "checked",
    "combine",
    "compress",
    "cores",
    "dense",
    "identity",
    "pool_alone",
    "remembered",
]
