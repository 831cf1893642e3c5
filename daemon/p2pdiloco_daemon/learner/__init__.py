"""The learner process, and the daemon's side of it.

The two sides exchange `messages.py`. The daemon's is `learner.py`, which `attached.py` adapts to a
user's script. The process runs `loop.py`: inner steps, with `fragment_server.py` in between.
`feed.py` tells that loop when the trainer has something to learn from.
"""
