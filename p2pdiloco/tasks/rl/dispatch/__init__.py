"""The dispatcher's decisions: which worker generates a turn, and which learner gets a group.

`turns.py` defines the events and actions. `placement.py` chooses the worker for each turn, using
the model of each worker in `replicas.py`. `share_assignment.py` then divides the finished groups
among the learners. `step_size.py` decides how many groups a step has.
"""
