"""A node's data in memory and on disk.

arriving        Partial downloads of states, which survive failed fetches and restarts.
audit_files     The payloads that this node serves to auditors, stored by digest.
average_files   The running average of a fragment's anchors, as a sealed file.
content_source  Serves this node's storage and merge records through the peer API.
disk_queue      The disk thread, which runs all blocking file access in order.
error_buffers   Error feedback for sparse payloads: progress that no merge has taken yet.
fallback        The model to which a node goes back if another member's lone work fails its check.
files           Atomic writes and checksummed files for a node's directory.
genesis_states  Version 0 of each fragment at the first peer, packed as donors serve it.
join_options    The options of the last `join`, with which the service repeats it.
kept_states     The states that the first peer keeps for a rollback.
lineage_log     Writes this node's lineage to the store, and replays it after a restart.
lock_probe      Tells whether and where a directory's node runs, without a node's imports.
node_directory  The files that keep a node's identity and run across restarts.
node_storage    The interface to a node's data: replica, store, contributions, merges.
order_file      The owner's orders on disk: a msgpack list, replaced atomically.
own_paths       The paths of `join --data`, saved for a later `join`.
ownership       Tells our files in a peer's directory from the user's own.
part_files      The files of a partly downloaded state.
rounds          The contributions held for a round that this node runs, and their merge.
save_request    Lets another process ask a running node to write what it has put off.
scratch         Large buffers that take memory only while they are used.
store           The on-disk store: per fragment, a log of merges and periodic snapshots.
write_budget    The bytes that a node may write in a day, so that it does not wear out an SSD.
"""
