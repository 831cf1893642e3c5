"""Runs and supervises several real nodes on one machine, for `p2pdiloco demo`.

`processes` starts and stops them, `polling` reads their status, `display` shows it, `evaluation` (a
child process) reads their directories, and `outcome` judges the outcome.
"""
