"""Executes the PTX of Triton's kernels on the CPU, behind a stand-in for the CUDA driver."""
