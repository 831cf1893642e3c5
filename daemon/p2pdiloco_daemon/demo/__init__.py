"""Runs and supervises several real nodes on one machine, for `p2pdiloco demo`.

`processes` starts and stops them, `polling` reads their status, `display` shows it, `evaluation` (a
child process) reads their directories, and `outcome` judges the outcome.

digits           The data of `demo --task vision`: 1,797 handwritten digits, 8 by 8 pixels.
directory        Guards a person's files against a demo that writes into their directory.
display          The demo's live table in a terminal, or elsewhere a line now and then.
evaluation       Evaluates a demo's nodes, in a child process because it loads torch.
forked_command   Passes arguments, environment and network namespace to `cli.forked`.
orders           The task of `demo --task agent`: questions that two chained tool calls answer.
orders_tools     The tools and the reward of `demo --task agent`.
outcome          Computes a demo's outcome from the nodes' statuses and the evaluation.
polling          Polls the status API of the demo's nodes.
processes        Starts the demo's first peer and nodes as commands, forked where possible.
reading          The task of `demo --task rl`: questions that only the prompt answers.
reading_rewards  The reward of `demo --task rl`. trl.GRPOTrainer takes it as it is.
supervisor       Runs a demo from the first process to the verdict.
warm_start       Teaches a checkpoint to call the tools of `demo --task agent`.
word_problems    The data of `demo --task chat`: generated word problems with answers.
"""
