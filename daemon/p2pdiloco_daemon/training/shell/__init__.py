"""The shell, which feeds events to the sans-I/O core and does the I/O that the core asks for.

Begin with `node_shell.py`, the loop that passes events in and starts a handler for each action.
`catch_up.py` has the handlers that fetch records, snapshots and merges, and `strategies/` has the
handlers of each strategy.
"""
