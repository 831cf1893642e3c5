"""A node's data in memory and on disk (docs/explanation/storage.md). Read in this order:

store         The files: a log of merges and snapshots for each fragment.
lineage_log   What is written to them and when, within the `write_budget`.
node_storage  The interface for the event loop, over the worker thread and the `disk_queue`.
"""
