"""Mixing with partners, without a synchronizer.

This is Factored Gossip DiLoCo (arXiv 2606.22768).
"""
