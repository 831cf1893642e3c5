"""Chooses which columns of a table are learnt, for an owner's new run and for a member's files.

`columns.py` inspects the data, and `column_questions.py` asks the user where that leaves a doubt.
"""
