"""The file formats from which rows and text are read.

`unpacking.py` opens compressed files and archives, and `decoding.py` decodes text. `csv_rows.py`,
`json_rows.py`, `arrow_rows.py` and `sheets.py` read rows, with the help of the other modules.
"""
