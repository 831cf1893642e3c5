"""Measures a node's uplink, and divides it among the node's traffic.

`capacity.py` estimates what the link can carry from the uploads of `probe.py`, and `relay_share.py`
lowers that for traffic through a relay. `uplink.py` paces large HTTP bodies, such as contributions
and merges, so that control messages do not queue behind them. `upload_cap.py` divides the user's
upload cap among all traffic. `distance.py` decides which peers lie across the uplink.
"""
