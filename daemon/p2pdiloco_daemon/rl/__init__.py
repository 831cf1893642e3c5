"""The I/O of rollouts: generating, dispatching, serving, and an owner's code.

`worker/` generates this node's turns, and `dispatch/` spreads a step's turns over the swarm.
`user_code/` runs an owner's rewards and tools, and `openai/` serves the model in training.
"""
