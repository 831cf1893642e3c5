"""Codecs that turn outer gradients into bytes and back."""
