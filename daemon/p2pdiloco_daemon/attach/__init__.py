"""The part of `p2pdiloco.attach` that runs inside a training script.

See docs/how-to/attach.md.

callback         `attach` as a callback of `transformers.Trainer` and TRL's trainers.
daemons          The daemons that a script starts, which notice when it ends in any way.
group            A script's process group: one process, or the ranks of torch.distributed.
joining          Joins a run and loads its weights.
leader           Serves a node's commands at the step boundaries of a script's rank 0.
link             Finds or starts a script's node, and connects to it without blocking.
optimizer_steps  Decides which steps of a script's optimizers end a step of the script.
owner            Writes the spec of a script's run, and runs its first peer.
samples          A few values of a tensor, which show cheaply whether it has changed.
step_tokens      Counts the tokens of a script's steps, which weight it in a merge.
stray_changes    Notices trained weights that change outside the steps that `attach` sees.
swarm            `attach`: makes a training script's loop a learner of a run.
unmerged         Warns a script, on rank 0, about changes that the run does not merge.
"""
