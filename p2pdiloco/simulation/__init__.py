"""Runs the production protocol code in virtual time.

One seed makes one simulation run, which has the same history on any machine.
`python -m p2pdiloco.simulation SEED` prints that history. The names in `trial.py`, such as
`run_trial`, mean a simulation run, and not the protocol's trial of unwitnessed work.

Each layer imports only those below it. At the bottom, `runtime.py` has the event queue and the
machines. `world.py` runs nodes on the machines, while `checkers.py` watches the invariants.
`trial.py` injects the faults that `schedule.py` draws, and checks that the swarm recovers. The
`goodput` modules estimate how much training survives failures.
"""
