"""Quorum merges by a rotating synchronizer.

This is Decoupled DiLoCo (arXiv 2604.21428).
"""
