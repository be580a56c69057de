"""Executes runs and suites, within the memory of a device.

- runs.py, suites.py: `tb.run` and `tb.run_suite`; read these first
- fleets.py: one fleet, from its checkpoint to its records
- work_units.py, shards.py, executors/: dividing a suite among processes
- device.py, memory.py, duration.py, preflight.py: what is decided before training
- progress.py, status.py, callbacks.py, loggers.py: following the runs
- review.py, set_aside.py, exchange.py, fingerprints.py: outdated records and checkpoints
- kept.py: trained models
"""
