"""What a run costs: one account of its gradients and messages, a clock, and budgets.

    the calls of a step (steps/) -> account of a round -> gradients, epochs, bytes
                                                       -> clock -> seconds -> budget -> rounds

Nothing here knows a particular algorithm, so a new method needs no line in this folder.

- account.py, messages.py: what a round computes and sends; read these first
- all_reduce.py, routes.py: the messages of a mean, and of a network with a fixed graph
- machines.py: how long each of them takes
- choice.py, clock.py, lockstep.py, overlap.py: the clocks of synchronous methods
- events.py, timetable.py, background.py: the clock of asynchronous methods
- budgets.py: the rounds that a budget pays for
"""
