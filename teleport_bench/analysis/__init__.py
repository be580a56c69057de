"""Pure functions of specs and records: messages, simulated time, theory, tuning.

- tune.py, track.py, scores.py, stored_choices.py: the driver of searches
- simulate.py: the time and bytes of a run on a network
- theory.py: convergence rates
- outdated.py: stored runs that no longer hold
- spot_sample.py, deviations.py: `run --check`
"""
