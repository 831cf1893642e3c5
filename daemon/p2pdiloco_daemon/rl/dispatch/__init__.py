"""Dispatches turns, verifies episodes, and sends shares to learners."""
