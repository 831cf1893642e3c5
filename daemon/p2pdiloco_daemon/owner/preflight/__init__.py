"""The preflight check, which builds, tests and describes a run before the owner signs it.

`signing.py` turns a draft into a run. It has `launch.py` start a child process, in which
`draft_check.py` calls `build.py` to write the run's files, and `first_step.py` to train on them.
`assessment.py` turns the results into the report that `report.py` defines. Its figures for a group
of members all come from `forecast.py`.
"""
