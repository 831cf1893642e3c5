"""Turns a parsed row into a document, a conversation or a preference pair.

Start with `rows.py`, which decides what each column is for. `converter.py` then builds the record.
`nested_rows.py` flattens nested questions and answers first, and `lost_fields.py` names the fields
that did not reach the record.
"""
