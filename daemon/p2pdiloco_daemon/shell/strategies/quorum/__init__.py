"""The I/O of quorum merges."""
