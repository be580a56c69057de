"""From a torch module to the gradients of many models, by the fastest way that agrees with torch.

Read `choose.py` first. docs/project/architecture.md gives an overview.
"""
