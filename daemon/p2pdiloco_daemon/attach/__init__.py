"""The part of `p2pdiloco.attach` that runs inside a training script.

See docs/how-to/attach.md.

Read first:
swarm    `attach`: makes a training script's loop a learner of a run.
joining  Joins a run and loads its weights.
link     Finds or starts a script's node, and connects to it without blocking.
leader   Serves a node's commands at the step boundaries of a script's rank 0.
"""
