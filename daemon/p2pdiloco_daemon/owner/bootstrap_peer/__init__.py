"""The bootstrap peer: the owner's peer, which admits members and keeps the best model.

It serves the initial weights and the data, and follows the merges. It trains only under `train`.
Stored and documented names call it the "first peer": its folder, a flag of `service` and a key of
`status --json`.

Start with `app.py`, which builds and runs the parts. `observer.py` runs the core, and drives the
`evaluation/` and the states kept for a rollback (`retention.py`). `members/` keeps track of the
members, and `order_delivery.py` passes on the owner's orders. The owner's commands communicate with
the peer through its `files/`.
"""
