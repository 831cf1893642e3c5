"""`p2pdiloco finish`: ends the run."""

import argparse

from p2pdiloco.protocol.orders import Finish
from p2pdiloco_daemon.cli.owner import OwnedRun, add_run_options


def add_parser(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser(
        "finish",
        help="owner: end the run",
        description="Ends the run for good. The members stop training, merge their last work, and "
        "exit once all hold the same model.",
    )
    add_run_options(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    owned = OwnedRun.open(arguments)
    owned.require_orders()
    with owned.files.locked():
        log = owned.files.orders()
        earlier = next((each for each in log.orders if isinstance(each.body, Finish)), None)
        order = earlier or owned.files.issue(log, owned.owner, Finish())
    print(f"the run {'was told to end before' if earlier else 'ends once the last work is merged'}")
    owned.spread(order)
    print("the first peer and each member say when they hold the final model, and how to export it")
    return 0
