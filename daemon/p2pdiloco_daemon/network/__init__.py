"""A peer's side of the network: its libp2p host, and its requests to other peers.

`network.py` keeps the peer on the network, and `client.py` makes its requests. `capacity.py`
measures the uplink, and `audience.py` works out who can reach the peer.
"""
