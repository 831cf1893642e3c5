"""The I/O of each strategy. `base` has the interface.

base       The base of a strategy's handlers, for its actions and learner events.
gossip/    The I/O of gossip: vectors are exchanged with partners and mixed.
hybrid     Adds gossip below the quorum: learners exchange and blend their values.
quorum/    The I/O of quorum merges.
"""
