"""Gives `join` the options of the node's last start."""

import argparse
import shlex
import sys

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli.ports import STATUS_PORT
from p2pdiloco_daemon.storage.join_options import KEPT, option_words, remembered_options
from p2pdiloco_daemon.storage.lock_probe import JOIN_FILE, OPTIONS_FILE

_DISPLACED = {
    "device": ("devices",),
    "devices": ("device", "attach"),
    "attach": ("devices", "compile"),
    "compile": ("attach",),
}
"""An option that is given takes back those that contradict it."""
_DEPENDENT = {"devices": "shard", "rollouts": "pacing_target"}
"""An option that is taken back takes along the one that needs it."""


class Typed(argparse.Action):
    """Notes in `typed` that an option was given, which its value may not show."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: object,
        option_string: str | None = None,
    ) -> None:
        setattr(namespace, self.dest, values)
        namespace.typed = frozenset({self.dest, *getattr(namespace, "typed", ())})


def add_forget_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--forget",
        action="append",
        default=[],
        choices=("all", *(name.replace("_", "-") for name in KEPT)),
        metavar="OPTION",
        help="take back an option of the last start, named without dashes (--forget stay), or all "
        "of them (--forget all); may be repeated",
    )


def recall_options(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> None:
    """Sets the options that are neither given nor taken back, and says which. `parser` is that of
    `join`. Raises UserError if the saved ones are damaged."""
    if "all" in arguments.forget or not (arguments.dir / JOIN_FILE).exists():
        return
    saved, defaults = _saved(parser, arguments), parser.parse_args([])
    given = {n for n in KEPT if n in arguments.typed or vars(arguments)[n] != vars(defaults)[n]}
    dropped = {name.replace("-", "_") for name in arguments.forget}
    dropped.update(other for name in given for other in _DISPLACED.get(name, ()))
    dropped.update([_DEPENDENT[name] for name in dropped - given if name in _DEPENDENT])
    taken = [name for name in KEPT if name not in given | dropped]
    vars(arguments).update({name: getattr(saved, name) for name in taken})
    if words := [word for word in option_words(saved, taken) if word != f"--port={STATUS_PORT}"]:
        line = f"as at the last start: {shlex.join(words)} (--forget OPTION takes one back)"
        print(printable(line), file=sys.stderr, flush=True)


def _saved(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> argparse.Namespace:
    parser.exit_on_error = False
    try:
        saved, unknown = parser.parse_known_args(remembered_options(arguments.dir) or ())
    except argparse.ArgumentError as error:
        unknown = [str(error)]
    if unknown:
        raise UserError(
            f"{arguments.dir / OPTIONS_FILE} has what this release does not know ({unknown[0]}); "
            "start without those options: --forget all"
        )
    return saved
