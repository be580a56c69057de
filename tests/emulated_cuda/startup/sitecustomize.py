"""Python imports this file at its start if the folder is on PYTHONPATH (see process.py)."""

from emulated_cuda import installation

installation.install_at_import()
