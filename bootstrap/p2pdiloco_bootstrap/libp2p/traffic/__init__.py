"""Caps, counts and compresses a host's traffic.

`throttle.py` has the upload cap, which `throttled_stream.py` applies to each stream. `packing.py`
compresses headers and control messages.
"""
