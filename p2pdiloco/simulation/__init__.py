"""Runs the production protocol code in virtual time. A seed gives one history. Read first:

runtime   The event queue and the machines.
world     Starts and stops nodes, and carries out their actions.
checkers  The invariants.
trial     Injects the faults that `schedule` draws, and checks that the swarm recovers.
"""
