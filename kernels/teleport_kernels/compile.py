"""Compiles the C++ of an installation in place: `python -m teleport_kernels.compile`.

Other packages add their libraries as entry points of the group `teleport_kernels.libraries`.
"""

from __future__ import annotations

import subprocess
import sys
from importlib.metadata import entry_points

from teleport_kernels import build


def main() -> int:
    """Compile the libraries that are missing, and return the exit code."""
    libraries = [build.MIX]
    libraries += [entry.load() for entry in entry_points(group="teleport_kernels.libraries")]
    print("Compiling the C++, which takes a few minutes.", flush=True)
    try:
        paths = build.compile_all(libraries)
    except PermissionError as error:
        print(f"{error}: run this command as the user who installed it", file=sys.stderr)
        return 1
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"{build.describe_failure(error)}\n{build.remedy()}", file=sys.stderr)
        return 1
    print(*paths, sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
