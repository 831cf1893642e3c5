"""Strategies that combine learners. `node.strategy_of` picks one. Read first:

base     The interface: events and messages in, deadline and actions out.
quorum/  The default: quorum merges by a rotating synchronizer.
"""
