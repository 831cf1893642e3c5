"""The I/O of gossip: vectors are exchanged with partners and mixed.

`handlers.py` runs the rounds, by `vectors.py` for the exchange and `outer_step.py` for the maths.
"""
