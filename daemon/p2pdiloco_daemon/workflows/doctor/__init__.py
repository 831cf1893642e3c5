"""`p2pdiloco doctor`: checks whether this machine can take part in a run.

Start with `checks.py`, which runs the checks in order. Each check produces a `Finding` (see
`finding.py`). The installed torch may be broken, so only child processes and `visit.py` import it.
"""
