"""The I/O of gossip: vectors are exchanged with partners and mixed. Start with:

handlers  Runs the rounds, by `vectors` for the exchange and `outer_step` for the arithmetic.
"""
