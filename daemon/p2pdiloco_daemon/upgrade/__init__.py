"""Opens what earlier releases have stored. No other package knows of those releases.

The core runs one protocol. A run of an earlier one goes on as a *successor*, the next run of the
same members, whose version 0 is the earlier run's newest model.

- `run_file.py` drops the keys of run files that have gone.
- `old_spec.py` reads an old signed spec, for commands that only look at it.
- `old_log.py` reads the old models, with the arithmetic of their merges.
- `successor.py` chooses the model and signs the successor. `labels.py` keeps the owner's results.
- `run_files.py` converts the run's files, also for an `export` of an old directory as it is.
- `local_files.py` converts the directory's other files.
- `second_peer.py` folds the separate node that `train` used to run into the owner's one node.

The change of a directory to the next run is in `storage.succession`, which knows no releases.
"""
