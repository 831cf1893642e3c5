"""Conversations: `conversations.py` builds one from a row, and `rendering.py` tokenizes it."""
