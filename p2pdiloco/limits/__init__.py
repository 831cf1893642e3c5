"""What a person allows a node on their machine, and when that makes it pause (docs/limits.md)."""
