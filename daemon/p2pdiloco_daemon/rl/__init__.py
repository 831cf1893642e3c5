"""The daemon's part of rl runs: rollout worker, dispatch and serving."""
