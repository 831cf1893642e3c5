"""Chooses which columns of a table a new run learns.

`survey.py` samples the data, `table.py` describes each column, and `columns.py` chooses.
"""
