"""Starts child processes, talks to them, and keeps them alive.

`child.py` starts a process, from the `forkserver.py` if possible, and talks to it over a
`channel.py`. On top of that, `call.py` calls one function in a child, and `supervisor.py` keeps a
child running. Both use `watchdog.py` to detect a hung child. `forked_command.py` starts a whole
command from the forkserver, and `child_command.py` supervises one that runs a peer.
"""
