"""The node's side of the network: its host, and requests to peers.

`network.py` keeps the node on the network, and `client.py` makes its requests. A large body comes
from several donors at once by `download.py`, and `checked_fetch.py` finds who sent wrong bytes.
"""
