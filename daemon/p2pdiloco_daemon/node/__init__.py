"""A member's node: startup, standby and status.

`standby.py` serves the page and waits out a pause, before torch is imported. `app.py` then builds
the parts in dependency order, with `assembly.py` for those that the bootstrap peer shares.
`status.py` builds the status, from the `reporter.py` of a running core.
"""
