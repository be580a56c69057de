"""From a torch module to the gradients of many models, by the fastest way that agrees with torch.

Read `choose.py` first. docs/project/architecture.md gives an overview.

- examine.py, reference.py: what cannot be trained, and what every way must compute
- lowering.py, as_layers.py, vmapped.py, tracing.py, compiled.py, direct.py, loop.py: the ways
- planner.py: remembers the choice
- module.py, states.py: a module as a flat vector
"""
