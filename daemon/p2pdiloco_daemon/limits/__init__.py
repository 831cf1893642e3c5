"""Pause, limits and leaving (docs/how-to/member.md). Nothing here imports torch or hivemind.

`controller.py` enforces the limits: it takes `requests.py`, reads `sensors.py` and stops the node.
`resources.py` checks that this machine has the memory and disk that `estimates.py` names.
`obstacles.py` finds what a node has to wait for before it can start again after a pause.
"""
