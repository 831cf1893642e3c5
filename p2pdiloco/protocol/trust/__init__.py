"""Decides which merges and members to believe.

`witnesses.py` and `merge_limits.py` judge a merge. `verdicts.py` flags faulty members, whom
`invites.py` counts by invite.
"""
