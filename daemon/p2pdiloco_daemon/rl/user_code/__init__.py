"""An rl task that a run's owner wrote: prompts, and code that runs in a process of its own.

`child`, `user_code` and `attempt` are that process, and import only the standard library.
"""
