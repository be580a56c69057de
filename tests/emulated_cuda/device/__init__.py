"""Tensors on CUDA for the CPU build of torch: memory, operators, graphs and `torch.cuda`."""
