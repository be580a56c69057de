"""Python on the emulated device: `python tests/emulated_cuda script.py`, or `.. -m pytest ..`."""

import os
import sys
from pathlib import Path

sys.path[0] = str(Path(__file__).resolve().parents[1])

from emulated_cuda import process  # noqa: E402 - the line above makes it possible

if reason := process.missing_requirement():
    sys.exit(reason)
os.execve(sys.executable, [sys.executable, *sys.argv[1:]], process.environment())
