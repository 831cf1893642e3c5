"""Runs `train` and several `join`s on one machine, for `p2pdiloco demo`.

`script.py` types the commands, and `outcome.py` reports what their status pages say in the end. The
other modules make the data and the rewards of the demo's tasks.
"""
