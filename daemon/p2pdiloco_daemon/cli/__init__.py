"""The command line.

`main.py` runs a command, and turns its errors into messages. `commands.py` lists the commands, and
says in which module each is. An owner does the whole job with `train.py`, or goes from `drafts.py`
to `bootstrap.py`. A member needs only `join.py`.

A command is a function of its typed options. Those that talk to a peer on this machine share
`node_client.py` or `owned_run.py`.
"""
