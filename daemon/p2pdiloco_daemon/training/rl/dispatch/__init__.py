"""Dispatches turns, and sends shares to learners.

`service.py` assembles the parts. On the elected node, `dispatcher.py` runs each step: `takeover.py`
collects what the workers already hold, `step_rollout.py` generates the rest, and `share_sender.py`
sends the episodes to each learner's `share_receiver.py`.
"""
