"""Batched generation whose tokens anyone can verify.

`backend.py` is the interface of an engine, and `engine.py` is ours. It picks tokens by the rule in
`sampling.py`, and `verify.py` keeps the picks independent of batching, caching and drafts.
"""
