"""Starts child processes, talks to them, and keeps them alive.

`child.py` starts a process, from the `forkserver.py` if possible, and talks to it over a
`channel.py`. On top of that, `call.py` calls one function in a child, and `supervisor.py` keeps a
child running. Both use `watchdog.py` to detect a hung child. `child_command.py` starts and
supervises a whole command, and `command.py` does so without an event loop.
"""
