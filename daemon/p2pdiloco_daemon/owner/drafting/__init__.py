"""Turns a model and data into the draft of a run spec, which is not signed yet.

Start with `run_draft.py`, which calls the other parts. `earlier.py` resolves a model from an
earlier training, and `drafts.py` builds the first draft. `pictures.py` chooses the columns of
data with pictures, and `fitting.py` fits settings to the data. `spec_file.py` writes the result.
"""
