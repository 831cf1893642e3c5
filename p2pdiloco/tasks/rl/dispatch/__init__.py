"""The dispatcher's decisions: workers for turns, and learners for groups.

`turns.py` has the events and actions. `placement.py` chooses the worker for each turn, from its
model of the `replicas.py`. `share_assignment.py` then divides the finished groups among learners.
"""
