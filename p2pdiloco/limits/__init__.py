"""The user's limits on a node, and when they pause it (docs/limits.md)."""
