"""The limits that a user puts on a node, as described in docs/how-to/member.md.

`settings.py` defines the limits and their text form, and `decision.py` decides from them whether
the node runs or pauses. `amounts.py` and `times.py` parse what people type.
"""
