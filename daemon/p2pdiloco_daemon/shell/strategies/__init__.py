"""The I/O of each strategy. Read in this order:

base     The interface, and what all strategies share.
quorum/  The default strategy.
"""
