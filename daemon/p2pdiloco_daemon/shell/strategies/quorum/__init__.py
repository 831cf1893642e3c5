"""The I/O of quorum merges. Start with:

handlers  Prepares contributions; at the synchronizer, pulls and merges them.
"""
