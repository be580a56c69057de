"""An emulated CUDA device for tests on machines without a GPU: see README.md."""
