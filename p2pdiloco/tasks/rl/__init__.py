"""Reinforcement learning: environments, trajectories, losses, and verification of episodes."""
