"""Generates with `vllm serve`, which is installed in an environment of its own.

`server.py` starts it and speaks its HTTP API, `processor.py` runs inside it and picks the tokens,
and `engine.py` is the worker's `Backend` over both.
"""
