"""The HTTP API that peers serve to each other.

`peer_api.py` has the routes of every peer, and `app.py` has what only the bootstrap peer serves.
`download.py` fetches a large body from several peers at once, and verifies it.
"""
