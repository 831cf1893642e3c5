"""Restores the options of a peer's last start for `join` and `bootstrap`.

A remembered option applies again unless the user gives another value, gives an option that
contradicts it, or drops it with `--forget`.
"""

import argparse
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError
from p2pdiloco_daemon.storage.join_options import KEPT, option_words, remembered_options
from p2pdiloco_daemon.storage.lock_probe import JOIN_FILE, OPTIONS_FILE
from p2pdiloco_daemon.system.processes.command import send_event

_DISPLACED = {
    "device": ("devices",),
    "devices": ("device", "attach"),
    "attach": ("devices", "compile"),
    "compile": ("attach",),
}
"""For each option, the remembered options that contradict it, and are dropped if it is given."""
_DEPENDENT = {"devices": "shard", "rollouts": "pacing_target"}
"""For each option, the remembered option that needs it, and is dropped together with it."""


class Typed(argparse.Action):
    """An argparse action that stores a value, and adds the option's name to the set `typed`.

    The value alone cannot show that an option was given, because it may equal the default.
    """

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: object,
        option_string: str | None = None,
    ) -> None:
        setattr(namespace, self.dest, values)
        namespace.typed = frozenset({self.dest, *getattr(namespace, "typed", ())})


def add_forget_option(parser: argparse._ActionsContainer, kept: Sequence[str] = KEPT) -> None:
    """Adds `--forget`, which accepts the name of any option in `kept`, or "all"."""
    parser.add_argument(
        "--forget",
        action="append",
        default=[],
        choices=("all", *(name.replace("_", "-") for name in kept)),
        metavar="OPTION",
        help="take back an option of the last start, named without dashes (--forget announce), or "
        "all of them (--forget all); may be repeated",
    )


def recall_options(
    parser: argparse.ArgumentParser, arguments: argparse.Namespace, kept: Sequence[str] = KEPT
) -> None:
    """Restores in `arguments` each remembered option in `kept` that is not given or dropped.

    The restored options are printed. `parser` is the parser of `join` or `bootstrap`. Nothing is
    restored from the directory of the other kind of peer. Raises UserError if the saved options are
    damaged.
    """
    is_node = (arguments.dir / JOIN_FILE).exists()
    is_for_node = kept == KEPT
    if "all" in arguments.forget or is_node != is_for_node:
        return
    saved = _saved(parser, arguments.dir)
    if saved is None:
        return
    defaults = argparse.Namespace(**{name: parser.get_default(name) for name in kept})
    restored = _names_to_restore(arguments, defaults, kept)
    for name in restored:
        setattr(arguments, name, getattr(saved, name))
    default_words = option_words(defaults, restored)
    words = [word for word in option_words(saved, restored) if word not in default_words]
    if words:
        line = f"as at the last start: {shlex.join(words)} (--forget OPTION takes one back)"
        print(printable(line), file=sys.stderr, flush=True)
        send_event("note", printable(line))


def _names_to_restore(
    arguments: argparse.Namespace, defaults: argparse.Namespace, kept: Sequence[str]
) -> list[str]:
    """Returns the options in `kept` that the command line neither gives nor drops."""
    given = {
        name
        for name in kept
        if name in arguments.typed or getattr(arguments, name) != getattr(defaults, name)
    }
    dropped = {name.replace("-", "_") for name in arguments.forget}
    for name in given:
        dropped.update(_DISPLACED.get(name, ()))
    dependents = {_DEPENDENT[name] for name in dropped - given if name in _DEPENDENT}
    left_out = given | dropped | dependents
    return [name for name in kept if name not in left_out]


def _saved(parser: argparse.ArgumentParser, directory: Path) -> argparse.Namespace | None:
    """Parses the options that the directory remembers, or returns None if there are none."""
    words = remembered_options(directory)
    if not words:
        return None
    parser.exit_on_error = False
    try:
        saved, unknown = parser.parse_known_args(words)
    except argparse.ArgumentError as error:
        unknown = [str(error)]
    if unknown:
        raise UserError(
            f"{directory / OPTIONS_FILE} has what this release does not know ({unknown[0]}); "
            "start without those options: --forget all"
        )
    return saved
