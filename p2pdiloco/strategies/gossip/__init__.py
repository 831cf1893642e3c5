"""Mixing with partners: Factored Gossip DiLoCo (arXiv 2606.22768). Read first:

topology  The partners and weights of each round.
rounds    A round, whose exchanges are in `pair_exchange`; `last_mix` and `adoption` end a run.
"""
