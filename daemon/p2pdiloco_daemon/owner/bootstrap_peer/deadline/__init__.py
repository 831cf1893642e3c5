"""Ends the run by the deadline of `train --until`.

Start with `keeper.py`, which follows the run. `signer.py` saves its orders.
"""
