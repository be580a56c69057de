"""Modules that all other modules use: errors, files, registries, seeds, metrics.

- registry.py, plugins.py: the components that a suite can name
- imports.py: the user's modules that a component imports
- strict_model.py, absent.py, quantities.py: settings that users write
- references.py, digests.py: Python objects in settings
- seeds.py, sampling.py: named streams of random numbers
- metrics.py, spaces.py: what is measured, and what tuning may try
- errors.py, shell.py: messages for users
- files.py, locks.py, heartbeats.py: files that several processes share
"""
