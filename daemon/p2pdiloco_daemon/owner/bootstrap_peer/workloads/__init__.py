"""What a kind of run adds to the bootstrap peer.

`interface.py` is also the workload of a run that learns from data. `rl.py` extends it.
"""
