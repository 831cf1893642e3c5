"""Caps, counts and compresses a host's traffic.

`throttle.py` applies the upload cap, and corrects it by the counts of `tcp_meter.py`. `packing.py`
compresses headers and control messages.
"""
