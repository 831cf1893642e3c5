"""An RL task written by a run's owner: prompts, and code in a subprocess.

`task.py` is the daemon's view of it. Once the member has given `consent.py`, `code_process.py`
starts `child.py`, the only process that runs the code. The child and the modules that it imports
need only the standard library. On the owner's machine, `trial.py` packs the task and tries it.
"""
