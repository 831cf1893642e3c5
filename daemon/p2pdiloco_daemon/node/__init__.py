"""A member's node: its life cycle, its parts and its status.

`process.py` takes a `join` with its `options.py` through all stages, beginning with `claim.py`.
`standby.py` serves the page and waits out a pause, before torch is imported. `app.py` then builds
the parts in dependency order, and `assembly.py` builds those that the bootstrap peer has too.
`status.py` builds the status, and `reporter.py` adds the sections of a running core.
"""
