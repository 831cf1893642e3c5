"""Dispatches turns, verifies episodes, and sends shares to learners.

`service.py` assembles the parts. On the elected node, `dispatcher.py` has `step_rollout.py`
generate a step's episodes, and `share_sender.py` sends them to each learner's `share_receiver.py`.
"""
