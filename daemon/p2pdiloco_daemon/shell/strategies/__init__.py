"""The I/O of each strategy. `base` has the interface, and `selection` picks the handlers.

base       The base of a strategy's handlers, for its actions and learner events.
gossip/    The I/O of gossip: vectors are exchanged with partners and mixed.
hybrid     Adds gossip below the quorum: learners exchange and blend their values.
quorum/    The I/O of quorum merges.
selection  Picks the handlers that match the strategy of a node's core.
"""
