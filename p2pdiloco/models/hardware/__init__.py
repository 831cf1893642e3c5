"""What each kind of device can do, and how a model uses it.

`devices.py` has the table, in which `accelerators.py` finds this machine's row. `sharding.py`
spreads a model over several devices.
"""
