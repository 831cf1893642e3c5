"""The flags that limit a node's use of its machine, which `limit`, `join` and `train` share."""

import argparse

from p2pdiloco.errors import UserError
from p2pdiloco.limits.settings import NAMES, Limits, Machine

_FLAGS = {
    "upload": ("RATE", "all that the node sends, such as 5mbit or 600kB/s"),
    "memory": ("SIZE", "the memory of all its processes, such as 8GB or 50%%; not a GPU's"),
    "threads": ("N", "CPU threads to train with, for each of --devices (default: the spare cores)"),
    "hours": ("FROM-TO", "run only then, in local time, such as 22:00-07:00 or 10pm-7am"),
    "traffic": ("SIZE/PERIOD", "sent plus received per day, week or month, such as 20GB/day"),
    "writes": (
        "SIZE/day",
        "disk writes; the more, the less a crash of all nodes can lose (default: 50GB/day)",
    ),
    "on_battery": ("yes|no", "whether to run while the machine is unplugged (default: yes)"),
}
"""The metavar and the help text of each limit."""
_ANY_MACHINE = Machine(memory_bytes=1 << 30, num_cores=1)
"""An arbitrary machine, against which a limit's text is validated."""


class _Checked(argparse.Action):
    """An argparse action that validates a limit, and stores it as the text that was typed.

    The text is converted later, because a percentage depends on the node's machine.
    """

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: object,
        option_string: str | None = None,
    ) -> None:
        text = " ".join(values) if isinstance(values, list) else values
        try:
            Limits().changed({self.dest: text}, _ANY_MACHINE)
        except UserError as error:
            raise argparse.ArgumentError(self, str(error).partition(": ")[2]) from None
        setattr(namespace, self.dest, text)


def add_limit_flags(parser: argparse.ArgumentParser, takes_words: bool = False) -> None:
    """Adds a flag for each limit. With `takes_words`, `--upload 5 Mbit/s` needs no quotes."""
    group = parser.add_argument_group("limits (each is remembered; none lifts it)")
    nargs = "+" if takes_words else None
    for name, (metavar, words) in _FLAGS.items():
        flag = f"--{name.replace('_', '-')}"
        group.add_argument(flag, action=_Checked, nargs=nargs, metavar=metavar, help=words)
    # Released abbreviations of --threads and --help, ambiguous with --traffic and --hours.
    group.add_argument("--t", dest="threads", action=_Checked, help=argparse.SUPPRESS)
    group.add_argument("--h", action="help", help=argparse.SUPPRESS)


def given_limits(arguments: argparse.Namespace) -> dict[str, str]:
    """Returns the text of each limit that was given on the command line, by the limit's name."""
    texts = {name: getattr(arguments, name) for name in NAMES}
    return {name: text for name, text in texts.items() if text is not None}
