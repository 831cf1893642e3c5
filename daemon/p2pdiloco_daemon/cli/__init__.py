"""The commands.

amend            `p2pdiloco amend`: changes a started run's learning rates or end.
bootstrap        `p2pdiloco bootstrap FILE`: signs a run's spec and runs its first peer.
check            `p2pdiloco check FILE`: tries a draft, and reports its data and costs.
demo             `p2pdiloco demo`: several nodes on this machine train one model together.
directories      The default directories, and the notes of which peers were started.
doctor           `p2pdiloco doctor [INVITE]`: checks whether this machine can take part.
draft_text       Renders a draft as TOML, in a short form and in one with every key.
drafts           Builds a draft from the options `--model` and `--data`.
earlier          Resolves a `--model` that is the result of an earlier training.
export           `p2pdiloco export DIR`: writes the model as a Hugging Face checkpoint.
finish           `p2pdiloco finish`: ends the run, at once or after a cool-down.
fitting          Fits a new draft's sequence length, targets and epochs to a sample of its data.
forked           The entry point of a forked command: ORDER_FD OUTPUT_FD SUPERVISOR_FD.
freshness        Reads how far the model in a directory is, and whether it is the final one.
goodput_plot     Plots goodput over chips for `p2pdiloco simulate`, with published values.
invite           `p2pdiloco invite`: a new invite, which can be revoked by itself.
invite_argument  Rejoins an invite that the shell has split, before options are parsed.
join             `p2pdiloco join [INVITE]`: runs a node until the run ends or Ctrl-C.
kept_options     Gives `join` the options of the node's last start.
leave            `p2pdiloco leave`: ends the node, so that only `join` brings it back.
limit            `p2pdiloco limit`: sets what the node may use, and shows it.
limit_flags      The flags that `limit` and `join` share.
local_runs       Finds the runs on this machine, and chooses the one that a command means.
main             The command `p2pdiloco`: runs a subcommand and turns errors into sentences.
members          `p2pdiloco members`: who is in the run, and which invites there are.
new              `p2pdiloco new FILE`: writes a run spec and its owner's key.
node_client      Finds the node that a command means, and talks to it over loopback HTTP.
node_process     The process of `p2pdiloco join`, from its checks to its exit.
numbers          argparse types for numeric options.
owner            Finds the owner's run and key, and delivers a signed order.
pause            `p2pdiloco pause [2h | until 18:00]`: gives the machine back for a while.
peer_place       Chooses a first peer's directory and port, so that no two runs share one.
ports            Parses addresses and ports, and checks that the ports are free.
relay            `p2pdiloco relay [INVITE]`: a relay and meeting point for one run.
resume           `p2pdiloco resume`: ends the pause that the node shows.
revoke           `p2pdiloco revoke MEMBER|INVITE`: shuts a member out, or closes an invite.
rollback         `p2pdiloco rollback`: takes the run back to a state that was kept.
sample           `p2pdiloco sample DIR`: generates text or classifies with an export.
saved_status     What `status` tells from a run's directories, when no page answers.
service          `p2pdiloco service install | remove | status`: a node that starts at login.
simulate         `p2pdiloco simulate`: goodput and uptime of a run under failures.
start            `p2pdiloco start`: starts a run without the members that it waits for.
status           `p2pdiloco status`: prints the state of this machine's node and first peer.
train            `p2pdiloco train`: the owner's whole job, from the spec to the exported model.
train_export     Exports the model at the end of `train`, once.
train_spec       Finds the spec file that `train` means, and writes it the first time.
"""
