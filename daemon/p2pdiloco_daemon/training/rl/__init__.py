"""RL and serving: generating, dispatching, answering requests, and an owner's code.

The rest of the daemon enters through the workloads of a member, the bootstrap peer and the owner's
checks, so read `member/workloads/serving.py` and `member/workloads/rl.py` first.

`worker/` generates this node's turns, and `dispatch/` spreads a step's turns over the swarm.
`user_code/` runs an owner's rewards and tools, and `openai/` serves the model in training.

docs/internals/rollouts.md introduces turns, trajectories, episodes, groups and the dispatcher.
"""
