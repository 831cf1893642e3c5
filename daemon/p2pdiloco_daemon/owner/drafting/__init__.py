"""Turns a model and data into the draft of a run spec, which is not signed yet.

Start with `run_draft.py`. It has `model_facts.py` inspect the model and `data_facts.py` the data,
and gives what they have found to the pure function in `choices.py`. `spec_file.py` writes the
result.
"""
