"""The I/O of quorum merges.

audits     Fetches the contributions that a record names, and recomputes its merge.
checks     Keeps a fallback and scores the swarm's model, for a check of lone work.
handlers   Prepares contributions; at the synchronizer, pulls and merges them.
"""
