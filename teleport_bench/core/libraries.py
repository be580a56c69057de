"""The C++ library of compiled rounds. It can be compiled before any other package is installed."""

from pathlib import Path

from teleport_kernels.build import HEADERS, Library

NATIVE = Path(__file__).parents[1] / "native" / "csrc"
ROUNDS = Library(
    NATIVE / "rounds.cpp",
    ("-fno-math-errno", "-Wno-ignored-attributes"),
    # for some processors GCC fuses multiplication and addition in several chains of sums, and not
    # in a single one: the bits of a row would depend on how many rows are computed together
    optional=("--param=avoid-fma-max-bits=0",),
    includes=(*sorted(NATIVE.glob("*.hpp")), *HEADERS),
)
