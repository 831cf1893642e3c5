"""The user's limits on a node, and when they pause it (docs/how-to/member.md).

amounts   Parses and formats sizes and rates as people type them.
decision  Decides whether a node runs or pauses, why, and until when.
settings  A node's limits, and their text form.
times     Times of day, daily hours and lengths of a pause, as people type them.
traffic   A node's traffic quota for a calendar period, and its usage.
"""
