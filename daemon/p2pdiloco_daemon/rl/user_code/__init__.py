"""An rl task written by a run's owner: prompts, and code in a subprocess.

`child`, `conventions` and `attempt` are that process, and import only the standard library.
"""
