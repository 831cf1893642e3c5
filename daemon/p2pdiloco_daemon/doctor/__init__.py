"""Checks whether this machine can take part in a run.

`checks.py` runs the checks in the order in which they need each other, and each gives a
`finding.py`. Only child processes and `visit.py` import torch, which may be broken.
"""
