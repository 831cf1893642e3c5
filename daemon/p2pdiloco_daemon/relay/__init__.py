"""A dedicated relay: a peer that connects the members of one run, and holds no model.

`app.py` waits until the holder of its ticket claims it for a run, through the exchange in
`network/relay_claims.py`. It then relays for that run, and serves as a meeting point for its
tunnels.
"""
