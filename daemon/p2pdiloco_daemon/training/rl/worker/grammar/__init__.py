"""Constrains answers to a JSON schema, with llguidance.

llguidance's own limits do not stop every schema: a long chain of references overflows its stack,
and nested repetitions in a pattern fill the memory. It therefore runs in a process of its own,
`matchers.py`. `constraints.py` asks that process for the allowed tokens, with the messages in
`messages.py`.
"""
