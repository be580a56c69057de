"""Other processes do not collect these tests."""

import os

from emulated_cuda.process import ACTIVE

collect_ignore_glob = [] if ACTIVE in os.environ else ["test_*.py"]
