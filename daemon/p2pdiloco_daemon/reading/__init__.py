"""Decides how data is read, for an owner's new run and for a member's own files.

Start with `columns.py`.
"""
