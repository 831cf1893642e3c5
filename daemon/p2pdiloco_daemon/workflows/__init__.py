"""The jobs that need more than one role, or inspect them from outside.

`train/` runs the owner's peer beside a member's node, and `export/` writes the model that either
holds. `attach/` starts both from a user's script, and `demo/` starts a whole swarm. `doctor/`
checks a machine, and `evaluate/` scores models on test rows.
"""
