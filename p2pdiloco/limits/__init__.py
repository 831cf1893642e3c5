"""The user's limits on a node, and when they pause it (docs/how-to/member.md)."""
