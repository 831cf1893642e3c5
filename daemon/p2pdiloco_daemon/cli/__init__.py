"""The commands: `p2pdiloco NAME` is the module NAME, and the others are their parts.

Read first:
main       The command `p2pdiloco`: runs a subcommand and turns errors into sentences.
new        `p2pdiloco new FILE`: writes a run spec and its owner's key.
bootstrap  `p2pdiloco bootstrap FILE`: signs a run's spec and runs its first peer.
join       `p2pdiloco join [INVITE]`: runs a node until the run ends or Ctrl-C.
train      `p2pdiloco train`: the owner's whole job, from the spec to the exported model.
"""
