"""Strategies, which decide how the learners' work is combined into one model.

`base.py` defines the interface, and `p2pdiloco.node.strategy_of` picks a run's strategy. Read
`quorum/`, the default, before `gossip/`. `hybrid.py` combines the two, and `settings.py` derives
the core's settings from a run spec.
"""
