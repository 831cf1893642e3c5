"""Scores models on a user's test rows, for `p2pdiloco eval`.

`job.py` connects the parts. `candidates.py` opens the runs and folders, `rows.py` reads the files,
and `scoring.py` runs the models on them. `overlap.py` finds the rows that were trained on.
`report.py` compares the scores, and `wrong_rows.py` writes the misses.
"""
