"""Reinforcement learning: environments, episodes, losses and verification.

`conversation.py` plays a policy against one of the `environments/`, and `dispatch/` decides which
node does so. `checks.py` verifies the episodes of peers, and `loop.py` trains on them by GRPO.
"""
