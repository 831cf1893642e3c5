"""Pause, limits and leaving (docs/how-to/member.md). Nothing here imports torch or hivemind.

Read in this order:

controller  Enforces the limits: takes `requests`, reads `sensors`, stops the node.
resources   Checks that this machine has the memory and disk that `estimates` names.
"""
