"""Reads chats with pictures from users' files, and turns them into examples.

docs/reference/pictures.md describes the formats, and `chat.py` has the record. `reader.py` reads
files, and `rows.py` converts a row. It finds the places of the pictures with `placement.py`, and
their files or bytes with `references.py`. For a new run, `detection.py` tells whether the data has
pictures.

Only `encoder.py`, which makes the examples, and the model's `processor.py` need transformers.
"""
