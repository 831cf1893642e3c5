"""What the bootstrap peer knows about each member.

Start with `member_registry.py`. `member_stages.py` and `member_results.py` receive the members'
reports, and `tally.py` counts their merged tokens.
"""
