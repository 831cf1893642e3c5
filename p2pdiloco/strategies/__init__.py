"""Strategies that combine learners.

`base.Strategy` is the interface, and `node.strategy_of` picks one.

base       The strategy interface: events and messages in, deadline and actions out.
gossip/    Mixing with partners, without a synchronizer.
hybrid     Quorum merges, with gossip while the swarm is below its quorum.
quorum/    Quorum merges by a rotating synchronizer.
settings   Derives the core's settings for rounds from a run's spec.
"""
