"""The user's limits on a node (docs/how-to/member.md). Read in this order:

settings  The limits, and their text form.
decision  Decides whether a node runs or pauses, why, and until when.
"""
