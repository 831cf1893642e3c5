"""Pausing, limiting and leaving a node (docs/how-to/member.md).

`controller.py` enforces the limits. It applies the user's requests with `requests.py`, reads
`sensors.py`, and stops the node when necessary. `resources.py` checks that this machine has the
memory and disk space that `estimates.py` predicts. `obstacles.py` finds what a node must wait for
before it can start again after a pause.

Importing these modules loads neither torch nor hivemind.
"""
