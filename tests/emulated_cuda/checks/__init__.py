"""Tests that run inside a process with the emulated device; ../test_emulated_lanes.py starts it."""
