"""The learner process, which trains the model, and the daemon's code that controls it.

The two sides exchange the messages in `messages.py`. The daemon's side is `learner.py`, which
`attached.py` adapts to a user's script. The process runs `loop.py`, which takes inner steps and
calls `fragment_server.py` between them. `feed.py` tells that loop when the trainer has something to
learn from.
"""
