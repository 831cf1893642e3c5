"""Processes that the daemon starts, speaks with and keeps alive.

`child.py` starts a process, from the `forkserver.py` where it can, and speaks with it over a
`channel.py`. On top of that, `call.py` calls one function in a child, and `supervisor.py` keeps a
child running. Both have `watchdog.py` find one that hangs. `forked_command.py` starts a whole
command from the forkserver.
"""
