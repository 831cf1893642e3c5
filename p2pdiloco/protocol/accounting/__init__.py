"""Counts tokens.

`ledger.py` records what became of each token that this node has trained, and `tally.py` counts the
tokens of a whole gossip run.
"""
