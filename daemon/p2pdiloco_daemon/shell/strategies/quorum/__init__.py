"""The I/O of quorum merges.

audits     Fetches the contributions that a record names, and recomputes its merge.
handlers   Prepares contributions; at the synchronizer, pulls and merges them.
"""
