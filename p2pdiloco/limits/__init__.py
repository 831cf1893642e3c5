"""The user's limits on a node (docs/how-to/member.md).

`settings.py` has the limits and their text form. From them, `decision.py` tells whether the node
runs or pauses, why, and until when.
"""
