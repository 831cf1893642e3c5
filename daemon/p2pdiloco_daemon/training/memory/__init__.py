"""Estimates the memory and disk that a peer needs, and checks that this machine has them.

`resources.py` checks what `estimates.py` predicts, and `worker_needs.py` plans for a rollout
worker. Importing those loads neither torch nor hivemind.
"""
