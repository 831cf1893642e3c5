"""The flags that limit a peer's use of its machine, which several commands share."""

import argparse
from collections.abc import Iterable

from p2pdiloco.errors import UserError
from p2pdiloco.limits.settings import BOOTSTRAP_PEER_NAMES, NAMES, Limits, Machine
from p2pdiloco_daemon.storage.peer_options import flag_of

_FLAGS = {
    "upload": ("RATE", "all that is sent, such as 5mbit or 600kB/s"),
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
    """An argparse action that validates a limit, and adds its text to the mapping `limits`.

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
        namespace.limits = {**namespace.limits, self.dest: text}


def add_limit_flags(parser: argparse.ArgumentParser, takes_words: bool = False) -> None:
    """Adds a flag for each limit. With `takes_words`, `--upload 5 Mbit/s` needs no quotes."""
    _add_flags(parser, NAMES, "+" if takes_words else None)


def add_bootstrap_limit_flags(parser: argparse.ArgumentParser) -> None:
    _add_flags(parser, BOOTSTRAP_PEER_NAMES, None)


def _add_flags(parser: argparse.ArgumentParser, names: Iterable[str], nargs: str | None) -> None:
    group = parser.add_argument_group("limits (each is remembered; none lifts it)")
    parser.set_defaults(limits={})
    for name in names:
        metavar, words = _FLAGS[name]
        group.add_argument(
            flag_of(name),
            action=_Checked,
            default=argparse.SUPPRESS,
            nargs=nargs,
            metavar=metavar,
            help=words,
        )
