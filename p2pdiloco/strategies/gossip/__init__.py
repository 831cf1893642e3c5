"""Mixing with partners: Factored Gossip DiLoCo (arXiv 2606.22768).

`topology.py` gives the partners and weights of each round. `rounds.py` runs a round, whose
exchanges are in `pair_exchange.py`. `last_mix.py` and `adoption.py` end a run with one model.
"""
