"""Fills in a peer's status, whose schema is `status/view.py`.

`status.py` builds it in every stage of a peer's life, and `reporter.py` adds the sections of a
running core.
"""
