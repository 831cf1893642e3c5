"""Pause, limits and leaving (docs/how-to/member.md). Nothing here imports torch or hivemind."""
