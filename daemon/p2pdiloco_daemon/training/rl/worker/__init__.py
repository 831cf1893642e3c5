"""The rollout worker, and the daemon's side of it.

`worker.py` supervises the worker and updates its policy, and `messages.py` defines what the two
sides exchange. `assembly.py` builds the worker, whose main loop is `loop.py`. That uses
`answers.py` for API requests, and `turns.py` and `evaluations.py` for RL. The dispatcher sees a
worker through `interface.py`.
"""
