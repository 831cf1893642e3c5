"""The daemon: input, output and clocks around the library.

attach/      The part of `p2pdiloco.attach` that runs inside a training script.
cli/         The commands.
demo/        Runs and supervises several real nodes on one machine, for `p2pdiloco demo`.
doctor/      Checks whether this machine can take part in a run.
export/      Exports a run's model, and runs an exported one.
first_peer/  The owner's peer: it admits newcomers, follows the merges and keeps the best model.
learner/     The learner process, and the daemon's side of it.
limits/      Pause, limits and leaving.
node/        A member's node: startup, standby and status.
peers/       The node's side of the network: its host, and requests to peers.
preflight/   Builds, tries and describes a run before it is signed.
provision/   Gets what a node needs beside the trained weights: tokenizer, base model and data.
relay/       A relay and meeting point for one run, without a model.
rl/          The I/O of rollouts: generating, dispatching, serving, and an owner's code.
service/     Runs a node at login, through systemd or launchd.
shell/       Runs the core, and carries out its actions.
status/      The node's status, declared in `view` and served by `app` as page, JSON and metrics.
storage/     A node's data in memory and on disk.
system/      The operating system: signals, logging, memory and child processes.
"""
