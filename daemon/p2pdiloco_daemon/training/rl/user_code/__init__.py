"""An RL task that a run's owner has written: prompts, and code that runs in a subprocess.

`task.py` is the daemon's view of the task. Once the member has agreed (`consent.py`),
`code_process.py` starts `child.py`, the only process that runs the code. The child and the modules
that it imports need only the standard library. On the owner's machine,
`owner/preflight/workloads/rl_code.py` packs the task and tests it before the run is signed.
"""
