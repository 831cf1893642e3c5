"""Reads and renders conversations.

`conversations.py` builds a conversation from a row, with `turns.py` for its messages.
`rendering.py` applies the chat template and finds the answers. `long_chats.py` divides a chat that
is too long into pieces.
"""
