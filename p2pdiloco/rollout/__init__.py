"""The rollout engine: batched text generation.

`backend.py` is the interface of an engine, and `engine.py` is the built-in implementation, which
picks tokens by the rule in `sampling.py`. For a model that it cannot compute, `engines.py` chooses
`fallback.py`.
"""
