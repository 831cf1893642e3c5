"""The part of `p2pdiloco.attach` that runs inside a training script (docs/how-to/attach.md).

`swarm.py` turns the script's training loop into a learner. `link.py` finds or starts the node and
connects to it, and `joining.py` loads the run's weights over that connection. From then on,
`leader.py` serves the node's commands between the steps of rank 0.
"""
