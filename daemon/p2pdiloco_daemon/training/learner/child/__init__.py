"""The learner's own process, which has the model.

`process.py` builds the trainer and runs `loop.py`, which takes inner steps and calls
`fragment_server.py` between them. `feed.py` tells that loop when the trainer has something to learn
from.
"""
