"""A node's data in memory and on disk (docs/explanation/storage.md).

`store.py` has the files: a log of merges and snapshots for each fragment. `lineage_log.py` decides
what is written to them and when, within the `write_budget.py`. `node_storage.py` is the interface
for the event loop, and hands the work to a worker thread and to `disk_queue.py`.
"""
