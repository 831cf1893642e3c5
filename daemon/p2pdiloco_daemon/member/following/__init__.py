"""`join --follow`: a machine that takes one run of an owner after the other.

Each run has a node directory of its own. Between two runs, the last run's node waits in its standby
(`waiting.py`), and asks the owner's rendezvous for invites (`rendezvous_client.py`). `offers.py`
chooses among them, and `node_chain.py` prepares the next directory, to which the process hands
over. A run that cannot go on here is set aside, as is one that the owner has given up
(`run_watch.py`).

Only `rendezvous_client.py` imports hivemind, and nothing here imports torch.
"""
