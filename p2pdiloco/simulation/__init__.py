"""Runs the production protocol code in virtual time.

Each layer imports only those below it:

    order_trials, misconduct     trials of protocol 4
    trial, goodput*              whole experiments
    schedule, faults, byzantine  fault injection
    world                        starts and stops nodes, and dispatches their actions
    learner, checkers            inner steps; the invariants in `promises` and `bounds`
    data_plane                   transfers and merges (`handlers`), gossip exchanges (`mixing`),
                                 screening and `audits`; the `owner` and their orders
    runtime                      the event queue, over `machine`, `disk` and `network`

A seed gives the same history on any machine. `python -m p2pdiloco.simulation SEED` prints it.
"""
