"""The entry point for `torchrun -m teleport_bench.distributed SUITE`; it calls `launch`."""

import importlib
import sys

if __name__ == "__main__":
    # imported by name, since `cli` depends on this package and not the other way round
    main = importlib.import_module("teleport_bench.cli").main
    raise SystemExit(main(["launch", *sys.argv[1:]]))
