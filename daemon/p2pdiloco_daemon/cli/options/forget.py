"""The flag that takes back an option of a peer's last start."""

import argparse
from collections.abc import Sequence

from p2pdiloco_daemon.storage.peer_options import PeerOptions


def add_forget_option(
    parser: argparse._ActionsContainer, options: type[PeerOptions], others: Sequence[str] = ()
) -> None:
    """Adds `--forget`, which accepts the name of any remembered one of `options`, or "all".

    `others` names further options, which the command remembers by itself.
    """
    remembered = [name.replace("_", "-") for name in options.remembered_fields()]
    parser.add_argument(
        "--forget",
        action="append",
        default=[],
        choices=("all", *remembered, *others),
        metavar="OPTION",
        help="take back an option of the last start, named without dashes (--forget announce), or "
        "all of them (--forget all); may be repeated",
    )
