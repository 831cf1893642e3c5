"""Gossip: each node mixes with a few partners, as in Factored Gossip DiLoCo (arXiv 2606.22768).

Read `rounds.py` first, which runs a round. `topology.py` chooses the round's partners and their
weights, and `pair_exchange.py` tracks the exchange with each of them. `last_mix.py` and
`adoption.py` end a run with one model. `strategy.py` connects all of these to the node.
"""
