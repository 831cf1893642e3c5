"""A member's node, from `join` to its exit.

`process.py` takes a `join` with its `options.py` through all stages, beginning with `claim.py`.
`standby.py` serves the page and waits out a pause, before torch is imported. `app.py` then builds
the parts in dependency order, chooses one of the `workloads/`, and has `provision/` fetch the run's
files. After the run, `delivery.py` serves the final model, usually in the background.
"""
