"""Opens, keeps and closes the connections to peers.

`dialer.py` chooses among TCP, the tunnel and circuits, and `neighbours.py` keeps the host connected
to bootstrap peers and relays.
"""
