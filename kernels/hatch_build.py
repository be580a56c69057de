"""Compiles the C++ of this project: into wheels, and in place for editable installs.

`python kernels/hatch_build.py` compiles what has changed in a checkout; with `--here`, only for
this processor.
"""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

KERNELS = Path(__file__).resolve().parent
"""The project of the kernels. The folder above has the project of both packages."""

BUNDLED_PATH = "teleport_bench.pth"
"""The file that makes the kernels inside a wheel of teleport-bench importable."""

COMPILED_APART = "TELEPORT_KERNELS_COMPILED_APART"
"""The variable by which make.py tells an editable install that it compiles at the same time."""


def compile_in(project: Path, *, only_here: bool = False) -> list[Path]:
    """Compile the libraries of a project, except those that exist; return their paths."""
    sys.path[:0] = [str(KERNELS), str(project)]
    build = importlib.import_module("teleport_kernels.build")
    libraries = [build.MIX]
    if project != KERNELS:
        libraries.append(importlib.import_module("teleport_bench.core.libraries").ROUNDS)
    return list(build.compile_all(libraries, only_here=only_here))


def failure(error: OSError | subprocess.CalledProcessError) -> str:
    """Return a message with the reason why the C++ was not compiled, and the consequences."""
    build = importlib.import_module("teleport_kernels.build")
    return (
        "The C++ is missing, so rounds run in torch, several times slower, and tens of times for "
        f"tiny models. Reason: {build.describe_failure(error)}"
    )


if __name__ == "__main__":
    try:
        compile_in(KERNELS.parent, only_here="--here" in sys.argv)
    except (OSError, subprocess.CalledProcessError) as error:
        remedy = importlib.import_module("teleport_kernels.build").remedy()
        sys.exit(f"{failure(error)}\n{remedy}")
else:
    from hatchling.builders.hooks.plugin.interface import BuildHookInterface

    class Compile(BuildHookInterface[Any]):
        """Adds the compiled libraries to a wheel, and names the kind of machine in the wheel's
        tag."""

        def initialize(self, version: str, build_data: dict[str, Any]) -> None:
            """Compile before hatchling collects the files."""
            if self.target_name != "wheel":
                return
            try:
                if version != "editable" or COMPILED_APART not in os.environ:
                    compile_in(Path(self.root))
            except (OSError, subprocess.CalledProcessError) as error:
                self.app.display_warning(failure(error))
            # A checkout lacks the folder that this file names, and Python would complain of it.
            if version != "editable" and Path(self.root) != KERNELS:
                build_data["force_include"][str(KERNELS / BUNDLED_PATH)] = BUNDLED_PATH
            # also after a failure: the wheel has its reason, and may have some of the libraries
            system = sysconfig.get_platform().replace("-", "_").replace(".", "_")
            build_data |= {"pure_python": False, "tag": f"py3-none-{system}"}
