"""Runs and supervises several real nodes on one machine, for `p2pdiloco demo`.

Start with `supervisor.py`. It starts the nodes (`processes.py`) and polls their status. At the
end, `evaluation.py` evaluates the model in a child process, and `outcome.py` decides whether the
demo has succeeded.
"""
