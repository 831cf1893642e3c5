"""`join --follow`: a machine that takes one run of an owner after the other.

Each run has a node directory of its own. Between two runs, the last run's node waits in its standby
(`waiting.py`), and asks the owner's rendezvous for invites (`rendezvous_client.py`). `offers.py`
chooses among them, and `next_node.py` prepares the next directory, to which the process hands over.
A run that cannot go on here is set aside (`set_aside.py`), as is one that the owner has given up
(`run_watch.py`). `leftovers.py` frees most of a finished run's disk space, and `history.py`
says whom the machine follows.

Only `rendezvous_client.py` imports hivemind, and nothing here imports torch.
"""
