"""Turns a parsed row into a document, a conversation or a preference pair.

Start with `rows.py`. `nested_rows.py` flattens nested questions and answers, `pair_rows.py`
recognizes pairs, and `choices.py` checks the answers of a multiple choice.
"""
