"""Runs algorithms on real nodes: separate processes that exchange messages over the network.

- plan.py: what all processes know in advance; read this first
- process_rounds.py: the rounds of one process
- gossips.py, teleports.py, all_reduce.py, server.py, ending.py: their messages
- in_flight.py, pending.py: computing while messages travel
- connections.py, rendezvous.py, threads.py: the wires between processes
- runs.py, executor.py, job.py: the command `launch`
- node.py, replica.py, node_checkpoints.py, node_training.py: `tb.Node`, for a user's own loop
- refusals.py, silence.py: what cannot run, and who has stopped answering
"""
