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

__main__            Prints a trial's history.
audits              Simulates the screening of contributions and the audits of merges.
bounds              Checks that all that a node, its machine and its disk keep is bounded.
byzantine           Misbehaving nodes.
checkers            Checks the invariants ("promises") during a simulation.
data_plane          The runtime plus the handlers that move data.
disk                A simulated disk that stores digests only.
faults              Faults that can be injected into a world.
goodput             Goodput and uptime under failures, beside the paper's published table.
goodput_decoupled   M learners under failures, merging by the production protocol.
goodput_failures    The failure model: chips that fail and return, and recovery times.
goodput_mixed       Measures the cost of stragglers in a swarm with two kinds of accelerator.
goodput_parallel    Data parallel under failures: when a job runs, and at what speed.
goodput_volunteers  Goodput of volunteers at home, which the paper does not cover.
handlers            Simulates the actions that move data: pulls, merges and catch-ups.
learner             Simulates learners: inner steps, with installs and snapshots in between.
machine             A simulated host without tensors: clock, disk, learner and replica.
misconduct          Trials of a robust run whose members send well-formed but false content.
mixing              Simulates gossip's actions: exchanging, mixing and installing vectors.
model_checks        Simulates the fallback and the scores with which a node checks lone work.
network             A simulated network: bandwidth, delay, loss, duplicates, partitions, NATs.
order_trials        Trials of protocol 4: random faults in robust runs and during orders.
owner               Simulates the owner, who signs orders and hands them to the first peer.
promises            The invariants, as pure functions of the externally visible state of nodes.
rollback_trials     Trials of the owner's rollback, during outages and after the run's end.
runtime             The simulator's bottom layer: a virtual-time event queue and machines.
schedule            Draws a schedule of faults from a seed and injects it into a world.
takeover            Trials by invite: one member tries to take the run, or all come and go.
trial               Injects faults drawn from a seed, and checks that the swarm recovers.
world               Runs production nodes on simulated machines and executes their actions.
"""
