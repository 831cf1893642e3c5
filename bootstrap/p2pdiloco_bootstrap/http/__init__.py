"""The HTTP API that peers serve to each other.

`peer_api.py` has its routes. `download.py` fetches a large body from several peers at once, and
verifies it.
"""
