"""The I/O of gossip: vectors are exchanged with partners and mixed."""
