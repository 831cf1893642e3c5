"""The owner's job, from drafting a run's spec to exporting its model.

Start with `job.py`, which does all of it for `train`. `spec.py` finds the spec file, or has
`drafting/` write it, and `tries.py` finds its run. `peer.py` signs and serves that run. Beside the
bootstrap peer, `own_part.py` runs the owner's node, and then `export.py`.

`new` uses only `drafting/`, and `bootstrap` only `peer.py`.
"""
