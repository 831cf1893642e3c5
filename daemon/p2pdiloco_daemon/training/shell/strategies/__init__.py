"""The handlers that do the I/O of each strategy.

`base.py` has the interface, and what all strategies share. Then read `quorum/`, the default.
"""
