"""Carries HTTP over libp2p streams, between peers that have shown their certificates.

`streams.py` runs aiohttp on the streams of peers that have passed `handshake.py`, and `serving.py`
sends the bodies of responses.
"""
