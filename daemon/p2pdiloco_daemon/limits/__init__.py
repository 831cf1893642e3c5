"""Pause, limits and leaving (docs/how-to/member.md). Nothing here imports torch or hivemind.

awake         Keeps a machine on mains power from falling asleep.
backends      The rollout worker's backends.
controller    Enforces a node's limits: takes requests, reads sensors, stops the node.
estimates     Estimates the memory and disk that a node needs.
files         Reads and writes the files of pause and limits.
isolation     Decides when a member that has lost all others stops training.
options       The options of a node, and which of them a run allows.
requests      Applies pause, resume, leave and limit requests to a node's record.
resources     Checks that this machine has the memory and disk that `estimates` names.
sensors       Reads cores, memory in use and the battery.
worker_needs  Plans the rollout worker's device, precision and cache beside the learner.
"""
