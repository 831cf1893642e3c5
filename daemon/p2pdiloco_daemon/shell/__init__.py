"""Runs the core, and carries out its actions.

`node_shell.py` is the loop: events in, and a handler for each action. `catch_up.py` has the
handlers that fetch records, snapshots and merges, and `strategies/` those of each strategy.
"""
