"""Generates with `vllm serve`, which is installed in an environment of its own.

`server` starts it and speaks its HTTP API, `processor` runs inside it and picks the tokens, and
`engine` is the worker's `Backend` over both. `probe` tests the server before it is used.
"""
