"""Decides when a merge is due, and how long a busy machine may put it off.

`schedule.py` says when a round is due, and how far it may be put off. `pacer.py` asks one of the
`policies.py` whether a merge would now disturb this machine's other work, such as serving a model.
The other modules predict that disturbance.

As in the papers, a *sync* is this node's part in one round: its transfers and its merge.
"""
