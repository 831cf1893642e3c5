"""Runs the core, and carries out its actions. Read in this order:

node_shell   The loop: events in, a handler for each action.
catch_up     The handlers that fetch records, snapshots and merges.
strategies/  The handlers of each strategy.
"""
