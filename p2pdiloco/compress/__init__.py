"""Codecs that turn outer gradients into bytes and back.

`quantize.py` has the interface of a codec, which packs one piece of a vector, and `codec.py` frames
the pieces as a payload. Most runs use `sparse.py`, with `error_feedback.py` for what it leaves out.
"""
