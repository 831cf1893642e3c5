"""What the bootstrap peer knows about each member.

Start with `member_registry.py`. `member_reports.py` receives the members' reports, and `tally.py`
counts their merged tokens.
"""
