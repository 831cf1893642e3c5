"""Quorum merges by a rotating synchronizer (Decoupled DiLoCo, arXiv 2604.21428)."""
