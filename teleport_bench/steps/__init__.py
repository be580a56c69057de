"""What an algorithm's step does: its calls of `r`, what they wait for, and its state.

    step(state, r) -> rehearsal on made-up values -> facts -> costs, fleets, real nodes, memory

Begin with `facts.examine`. `operations.py` has the table of what a step can call.

- rehearsal.py, dry_run.py, watch.py: running a step on made-up values
- calls.py, flow.py, dependence.py: its calls, and what each waits for
- row_probe.py, users_code.py, families.py: whether runs may share a fleet
- counters.py: whether a variable that outlives a run is used
- counting.py: checking the facts against real rounds
"""
