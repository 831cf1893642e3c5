"""`p2pdiloco start`: orders a run to start without the members that it still waits for."""

import argparse

from p2pdiloco.protocol.signed.orders import Start
from p2pdiloco_daemon.cli.peers.owner import OwnedRun, add_run_options


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "start",
        description="Ends the wait of a run that was made with --wait-for, or that waits for a "
        "member with its own data. The members that are ready train, and the others can join "
        "later.",
    )
    add_run_options(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    owned = OwnedRun.open(arguments.dir, arguments.wanted_run, arguments.key)
    name = owned.spec.name
    if owned.spec.keeps_roster:  # Such a run may wait many times, and each order ends one wait.
        with owned.files.locked():
            order = owned.files.issue(owned.files.orders(), owned.owner, Start())
        print(f"the run {name} continues without the members that are absent; they can join later")
        owned.spread(order)
        return 0
    if not owned.spec.sync.wait_for:
        print(f"the run {name} waits for nobody: each member trains as soon as it is ready")
        return 0
    with owned.files.locked():
        log = owned.files.orders()
        earlier = next((each for each in log.orders if isinstance(each.body, Start)), None)
        order = earlier or owned.files.issue(log, owned.owner, Start())
    if earlier:
        print(f"the run {name} was told to start before")
    elif owned.members().tokens_merged:
        print(f"the run {name} has started already")
    else:
        print(f"the run {name} starts with the members that are ready; others can join later")
    owned.spread(order)
    return 0
