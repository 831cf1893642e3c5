"""When a merge is due, and how long a busy machine may defer it.

`schedule.py` says when a round is due, and how far it may be put off. `pacer.py` decides by one of
the `policies.py` whether a merge would disturb this machine now.
"""
