"""Starts child processes, talks to them, and keeps them alive.

`child.py` starts a process, from the `forkserver.py` if possible, and talks to it over a
`channel.py`. On top of that, `call.py` calls one function in a child, and `supervisor.py` keeps a
child running. Both use `watchdog.py` to detect a hung child. `child_command.py` starts a whole
command in the same way, and `command.py` supervises one without an event loop.

`p2pdiloco_bootstrap.children` has what all children share: the end of their output, their use of
the machine, and their stop. `Restarts` paces their restarts. The rest depends on what a child is:

    child                its parent's death reaches it by    it hangs if it
    learner, call        `parent_death.py`                   shows the `Watchdog` no progress
    short command        `parent_death.py`
    peer                 the end of its supervisor's pipe
    grammar              `parent_death.py`                   misses a reply's deadline
    owner's code, vLLM   a `guarded_group`                   misses a reply's deadline
    tunnel               the end of its input                answers no poll (`Silence`)
    p2pd                 a `guarded_group`                   answers no poll (`Silence`)
"""
