"""The rollout engine: batched text generation whose tokens other nodes can verify.

`backend.py` is the interface of an engine, and `engine.py` is the built-in implementation. The
engine picks tokens by the rule in `sampling.py`, and `verify.py` makes those picks independent of
batching, caching and speculative drafts. For a model that it cannot compute, `engines.py` chooses
`fallback.py`.
"""
