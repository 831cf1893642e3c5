"""Batched generation whose tokens anyone can verify."""
