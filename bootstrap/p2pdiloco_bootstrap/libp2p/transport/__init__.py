"""Carries HTTP over libp2p streams, between peers that have shown their certificates.

`streams.py` runs aiohttp on a stream, and `http_server.py` serves those that have passed
`handshake.py`.
"""
