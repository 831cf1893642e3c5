"""Reads and renders conversations.

`conversations.py` builds a conversation from a row, with `turns.py` for its messages and `parts.py`
for their content. `rendering.py` applies the chat template and finds the answers.
`splitting.py` divides a chat that is too long into pieces.
"""
