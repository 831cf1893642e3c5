"""The rollout worker process, and the daemon's side of it.

`worker.py` supervises the process and updates its policy, and `messages.py` defines what the two
sides exchange. `process.py` is the process's main loop, which uses `answers.py` for API requests
and `turns.py` for RL. The dispatcher sees a worker through `interface.py`.
"""
