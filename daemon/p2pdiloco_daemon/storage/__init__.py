"""A node's data in memory and on disk (docs/explanation/storage.md).

`store.py` has the files: a log of merges and snapshots for each fragment. `lineage_log.py` decides
what is written to them and when, within the `write_budget.py`, and `replay.py` reads them back.
`node_storage.py` is the event loop's interface; it hands the work to a thread or `disk_queue.py`.
"""
