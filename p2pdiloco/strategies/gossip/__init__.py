"""Mixing with partners, without a synchronizer (Factored Gossip DiLoCo, arXiv 2606.22768)."""
