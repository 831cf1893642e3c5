"""Measures a node's uplink, and divides it among the node's traffic.

`capacity.py` measures what the link can carry, and `relay_share.py` lowers that for traffic through
a relay. `uplink.py` paces large HTTP bodies, such as contributions and merges, so that control
messages do not queue behind them. `upload_cap.py` divides the user's upload cap among all traffic.
`distance.py` decides which peers lie across the uplink, and `usable_uplink.py` which rate the node
plans for.
"""
