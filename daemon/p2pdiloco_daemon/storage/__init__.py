"""A node's data in memory and on disk."""
