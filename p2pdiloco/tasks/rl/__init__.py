"""Reinforcement learning: environments, episodes, losses and verification."""
