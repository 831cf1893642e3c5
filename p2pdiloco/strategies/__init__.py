"""Strategies that combine learners.

`base.py` has the interface, and `p2pdiloco.node.strategy_of` picks one. Read `quorum/`, the
default, before `gossip/`. `hybrid.py` joins the two.
"""
