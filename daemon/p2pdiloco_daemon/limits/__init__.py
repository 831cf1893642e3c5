"""Pausing, limiting and leaving a node (docs/how-to/member.md).

`controller.py` enforces the limits. It applies the user's requests with `record.py`, and stops
the node when necessary. `obstacles.py` finds what a node must wait for before it can start again
after a pause.

Importing these modules loads neither torch nor hivemind.
"""
