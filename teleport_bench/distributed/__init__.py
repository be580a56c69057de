"""Runs algorithms on real nodes: separate processes that exchange messages over the network."""
