"""Pausing, limiting and leaving a node (docs/how-to/member.md).

`controller.py` enforces the limits. It applies the user's requests with `requests.py`, and stops
the node when necessary. `obstacles.py` finds what a node must wait for before it can start again
after a pause. `bootstrap_limits.py` changes the limits of a bootstrap peer, and `probe.py` tells
that peer whether the node on its machine is paused.

Importing these modules loads neither torch nor hivemind.
"""
