"""Batched generation whose tokens anyone can verify.

`backend.py` is the interface of an engine, and `engine.py` is ours; `vllm_engine.py` puts vLLM
behind the same interface. Both pick tokens by the rule in `sampling.py`, and `verify.py` keeps the
picks independent of batching, caching and drafts.
"""
