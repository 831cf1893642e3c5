"""Saves memory on the frozen weights under an adapter.

`four_bit.py` quantizes linear layers, and `frozen_experts.py` experts. `frozen_ends.py` and
`streaming.py` can keep weights in RAM.
"""
