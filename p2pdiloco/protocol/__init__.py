"""Pure state machines: events in, actions out, time as an argument.

A node handles `events.py`, answers with `actions.py`, and sends the messages of `wire.py`. Its
parts share `state.py`. Go on with `lineage.py`, for merge records and which of two chains wins.
"""
