"""The learner's own process, which has the model.

`process.py` builds the trainer and runs `loop.py`, which takes inner steps and calls
`fragment_server.py` between them. `interface.py` says what that loop needs of a task.
"""
