"""The rollout worker process, and the daemon's side of it."""
