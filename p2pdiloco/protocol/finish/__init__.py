"""Ends a run.

Start with `ending.py`. `finality.py` decides whether a model is the final one, and `seal.py` whose
word on that counts.
"""
