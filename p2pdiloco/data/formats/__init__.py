"""File formats: `unpacking.py` and `decoding.py` open a file, and the others read its rows."""
