"""What a kind of run adds to a member's node, besides training and merging.

A node chooses its workload once, and from then on calls it without asking what kind of run this is.
`interface.py` is also the workload of a run that learns from data, which adds nothing. `serving.py`
extends it for `--serve`, and `rl.py` extends that.
"""
