"""The node's side of the network: its libp2p host, and its requests to peers.

`network.py` keeps the node on the network, and `client.py` makes its requests. `download.py`
fetches a large body from several donors at once, and `checked_fetch.py` verifies it and finds out
who sent wrong bytes.
"""
