"""Modules that all other modules use: errors, files, registries, seeds, metrics.

- registry.py, plugins.py: the components that a suite can name
- versions.py: what a user's component has used, from reachable.py, reads.py and users_modules.py
- strict_model.py, absent.py, quantities.py: settings that users write
- references.py, digests.py: Python objects in settings
- seeds.py, sampling.py: named streams of random numbers
- metrics.py, spaces.py: what is measured, and what tuning may try
- errors.py, shell.py, paths.py: messages for users, and paths without their home folder
- files.py, locks.py, heartbeats.py: files that several processes share
"""
