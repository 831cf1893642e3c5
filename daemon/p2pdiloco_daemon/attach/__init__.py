"""The part of `p2pdiloco.attach` that runs inside a training script (docs/how-to/attach.md).

`swarm.py` makes the script's loop a learner. `joining.py` loads the run's weights over a `link.py`
to the node, whose commands `leader.py` then serves between the steps of rank 0.
"""
