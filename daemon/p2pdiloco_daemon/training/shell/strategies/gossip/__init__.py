"""The I/O of gossip: vectors are exchanged with partners and mixed.

`handlers.py` runs the rounds. `vectors.py` does the exchange, and `outer_step.py` the arithmetic.
"""
