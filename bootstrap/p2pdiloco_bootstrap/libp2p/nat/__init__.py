"""Connects hosts behind NATs, by hole punching, relays and the tunnel.

Start with `reachability.py`, which reserves slots with `relay.py`. `tunnel_upkeep.py` keeps the
tunnel running, and `path_upgrades.py` moves connections to better paths.
"""
