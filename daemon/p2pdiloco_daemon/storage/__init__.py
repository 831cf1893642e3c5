"""A node's data in memory and on disk; see docs/internals/storage.md.

`store.py` has the files, which are a log of merges and snapshots for each fragment.
`lineage_log.py` decides what is written to them and when, within the budget of `write_budget.py`,
and `replay.py` reads them back. `node_storage.py` is the interface for the event loop. It hands
arithmetic to a worker thread, and file access to `disk_queue.py`.
"""
