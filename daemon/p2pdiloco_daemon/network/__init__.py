"""A peer's side of the network: its libp2p host, and its requests to other peers.

`network.py` keeps the peer on the network, and `client.py` makes its requests. `checked_fetch.py`
verifies a download from several donors, and finds out who sent wrong bytes. `capacity.py` measures
the uplink.
"""
