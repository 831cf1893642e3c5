"""The file formats from which rows and text are read.

`unpacking.py` opens packed files, and `decoding.py` decodes text. `csv_rows.py`, `json_rows.py`,
`arrow_rows.py` and `sheets.py` read rows, and `header.py` names those of a table.
"""
