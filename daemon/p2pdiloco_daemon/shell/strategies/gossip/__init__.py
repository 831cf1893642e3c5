"""The I/O of gossip: vectors are exchanged with partners and mixed.

disagreement  Measures the distance to partners, in predictions and in parameters.
handlers      Runs gossip rounds: exchanges vectors, and moves the learner on.
outer_step    The arithmetic that ends a round of gossip.
vectors       Serves this node's vectors to its partners, and fetches theirs.
"""
