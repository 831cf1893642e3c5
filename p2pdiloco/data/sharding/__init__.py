"""Stores examples as shards, and reads them back for training.

`shards.py` has the format, and `held_out.py` chooses the rows for evaluation. A node trains on
`stream.py`, and `samples.py` reads a few examples back as text.
"""
