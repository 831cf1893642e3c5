"""The I/O of rl runs: dispatching turns, verifying episodes, and sending shares to learners."""
