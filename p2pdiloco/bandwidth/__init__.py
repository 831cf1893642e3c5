"""Measures the uplink, and shares it out.

`capacity.py` measures what the link can carry. `uplink.py` paces HTTP bodies, so that control
messages do not queue behind them. `upload_cap.py` divides the user's cap among all traffic.
"""
