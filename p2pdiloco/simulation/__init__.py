"""Runs the production protocol code in virtual time.

One seed makes one simulation run, which has the same history on any machine.
`python -m p2pdiloco.simulation SEED` prints that history.

Each layer imports only those below it. At the bottom, `runtime.py` has the event queue and the
machines. `world.py` runs nodes on the machines, while `checkers.py` watches the invariants.
`recovery.py` injects the faults that `schedule.py` draws, and checks that the swarm recovers. The
`goodput` modules estimate how much training survives failures.
"""
