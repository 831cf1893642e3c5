"""Runs the production protocol code in virtual time.

A seed gives the same history on any machine. `python -m p2pdiloco.simulation SEED` prints it.

Each layer imports only those below it. At the bottom, `runtime.py` has the event queue and the
machines. `world.py` runs nodes on them, and has `checkers.py` watch the invariants. `trial.py`
injects the faults that `schedule.py` draws, and checks that the swarm recovers.
"""
