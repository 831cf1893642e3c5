"""The tunnel beneath p2pd, through which hosts behind NATs reach each other.

Two iroh endpoints meet at a relay, and then punch a direct path if their routers allow it. Start
with `supervisor.py`, the host's side. It runs `process.py` as a child, which carries p2pd's TCP
connections over the QUIC connections of `links.py`. `relays.py` keeps it at relays that work, and
`relay_server.py` is our own iroh relay.
"""
