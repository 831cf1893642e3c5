"""Pause, limits and leaving (docs/limits.md). Nothing here imports torch or hivemind."""
