"""Reinforcement learning: environments, episodes and losses.

`conversation.py` plays a policy against one of the `environments/`, and `dispatch/` decides which
node does so. `checks.py` checks the episodes of peers, and `loop.py` trains on them by GRPO.
"""
