"""What a kind of run adds to the owner's checks.

`interface.py` is also the workload of a run that learns from data. `rl.py` extends it, and has
`rl_code.py` pack and test the owner's code.
"""
