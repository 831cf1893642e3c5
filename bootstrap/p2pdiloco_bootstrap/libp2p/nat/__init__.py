"""Connects hosts behind NATs, by hole punching, relays and the tunnel.

Start with `reachability.py`, which reserves slots with `relay.py`. `host_tunnel.py` keeps the
tunnel running, and moves connections to better paths.
"""
