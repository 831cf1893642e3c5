"""Finds the runs on this machine, and talks to their peers. Start with `local_runs.py`."""
