"""The flag that chooses one of the runs on this machine."""

import argparse


def add_run_choice(
    parser: argparse._ActionsContainer,
    default: str = "the only one that is running, else the one started last",
) -> None:
    """Adds `--run`. `default` tells in the help which run is chosen without it."""
    words = f"the run's name in `p2pdiloco runs`, or the beginning of its id (default: {default})"
    parser.add_argument("--run", dest="wanted_run", metavar="NAME", help=words)
