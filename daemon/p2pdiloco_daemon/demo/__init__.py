"""Runs and supervises several real nodes on one machine, for `p2pdiloco demo`.

Begin with `supervisor.py`. It starts the `processes.py` and follows them by `polling.py`. At the
end, `evaluation.py` evaluates their models in a child, and `outcome.py` gives the verdict.
"""
