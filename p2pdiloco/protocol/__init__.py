"""Pure state machines: events in, actions out, time as an argument.

A node handles `events.py`, answers with `actions.py`, and sends the messages of `wire.py`. Its
parts share `config.py` and `state.py`. Read `lineage.py` next: merge records, and which chain wins.
"""
