"""The flags that several commands share. The quick commands import this, so it must stay light."""

import argparse
import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

from p2pdiloco.errors import UserError
from p2pdiloco.export.gguf_types import DEFAULT_GGUF_TYPE, GGUF_TYPES
from p2pdiloco.limits.settings import Limits, Machine
from p2pdiloco.protocol.names import DEFAULT_INVITE
from p2pdiloco_daemon.network.ports import announcement, host_without_port
from p2pdiloco_daemon.options.flags import Flag, Operand, Options, flag_of
from p2pdiloco_daemon.options.numbers import token_count


@dataclass(frozen=True, kw_only=True)
class SupervisedOptions(Options):
    """The options of a command that may run under a supervisor, which gives these two."""

    supervisor_fd: Annotated[int | None, Flag(None)] = None
    """A pipe whose closing stops the command."""
    events: Annotated[bool, Flag(None)] = False
    """Whether the command mixes what its supervisor must know into its output."""


VERBOSE = Flag(
    "print everything that the log file gets",
    names="--verbose -v",
    default_help="only warnings, the progress and what you need to act on",
)
JSON_EVENTS = Flag(
    "print invites, the progress and the result as lines of JSON, and all else on stderr"
)
JSON = Flag("print the result as JSON")
DEVICE = Flag(
    "auto, cpu, cuda, cuda:1, xpu or mps; auto takes the GPU with the most free memory, if any"
)


# ---------------------------------------------------------------- which run


def directory_path(text: str) -> Path:
    """Parses the name of a directory, and expands the tilde that a shell leaves in `--dir=~/x`.

    A path that exists as it is written keeps its tilde.
    """
    path = Path(text if os.path.lexists(text) else os.path.expanduser(text))
    with suppress(OSError):  # The command reports any other problem.
        try:
            os.stat(os.path.join(path, "."))
        except PermissionError:
            raise argparse.ArgumentTypeError(
                f"this account may not open {path}; a run's directory belongs to the account "
                "that has started it"
            ) from None
    return path


WHICH_RUN = "which run"
"""The heading of the flags that choose a run of this machine, and the name of their group."""
RUN = Flag(
    "which run, if this machine has several; its name in `p2pdiloco runs`, or the beginning of "
    "its id",
    metavar="NAME",
    default_help="the only one that is running, else the one started last",
    section=WHICH_RUN,
    one_of=WHICH_RUN,
)
DIRECTORY = Flag(
    "the directory of the node or bootstrap peer",
    parse=directory_path,
    section=WHICH_RUN,
    one_of=WHICH_RUN,
)
RUN_FILE = Operand("the run's description, as `p2pdiloco new` wrote it")


# ---------------------------------------------------------------- invites

INVITE_NAME_CHARS_MAX = 64


def invite_name(text: str) -> str:
    """Parses the name of an invite, and collapses its white space."""
    name = " ".join(text.split())
    if name.casefold() == DEFAULT_INVITE:
        raise argparse.ArgumentTypeError(f"{name!r} is the invite that `bootstrap` prints")
    if len(name) > INVITE_NAME_CHARS_MAX or not name.isprintable():
        raise argparse.ArgumentTypeError(
            f"expected at most {INVITE_NAME_CHARS_MAX} printable characters, got {text[:80]!r}"
        )
    return name


# ---------------------------------------------------------------- how a peer is reached

NETWORK = "how the other nodes reach this machine"
LISTEN_HOST = Flag(
    "the IP address to be reached at",
    parse=host_without_port,
    metavar="HOST",
    default_help="all of this machine's, IPv4 and IPv6",
    section=NETWORK,
)
ANNOUNCE = Flag(
    "the outer address of a rented machine or forwarded port; an IP address or a DNS name, and "
    "may be repeated",
    parse=announcement,
    metavar="HOST:PORT",
    default_help="the addresses of its interfaces, and those that the router or a peer tells",
    section=NETWORK,
)
NO_UPNP = Flag(
    "do not ask the router to open a port; this covers UPnP and NAT-PMP, and is remembered",
    section=NETWORK,
)
TUNNEL = Flag(
    "whether to connect through the invite's relays; a tunnel always asks the router for a port",
    default_help="auto, which is off on loopback and with --no-upnp",
    section=NETWORK,
)


# ---------------------------------------------------------------- limits

_LIMITS = {
    "upload": ("RATE", "limit the upload, such as 5mbit or 600kB/s", None),
    "memory": ("SIZE", "limit the RAM, such as 8GB or 50%; it counts all processes, no GPU", None),
    "threads": ("N", "limit the CPU threads; each of --devices gets so many", "the spare cores"),
    "hours": ("FROM-TO", "run only then, such as 22:00-07:00 or 10pm-7am; in local time", None),
    "traffic": (
        "SIZE/PERIOD",
        "limit the traffic, such as 20GB/day; sent plus received per day, week or month",
        None,
    ),
    "writes": (
        "SIZE/day",
        "limit the disk writes; the more, the less a crash of all nodes can lose",
        "50GB/day",
    ),
    "on_battery": ("yes|no", "whether to run while unplugged", "yes"),
}
"""The metavar, the help and the default of each limit."""
_ANY_MACHINE = Machine(memory_bytes=1 << 30, num_cores=1)
"""An arbitrary machine, against which a limit's text is validated."""


class _StoreLimit(argparse.Action):
    """Validates a limit, and stores its text, since a percentage depends on the node's machine."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: object,
        option_string: str | None = None,
    ) -> None:
        _, _, name = self.dest.partition(":")
        text = " ".join(values) if isinstance(values, list) else values
        try:
            Limits().changed({name: text}, _ANY_MACHINE)
        except UserError as error:
            raise argparse.ArgumentError(self, str(error).partition(": ")[2]) from None
        setattr(namespace, self.dest, text)


def limit_flags(names: Iterable[str], *, takes_words: bool = False) -> tuple[Flag, ...]:
    """Returns the limits' flags. With `takes_words`, `--upload 5 Mbit/s` needs no quotes."""
    flags = []
    for name in names:
        metavar, text, default = _LIMITS[name]
        flag = Flag(
            text,
            names=flag_of(name),
            metavar=metavar,
            nargs="+" if takes_words else None,
            action=_StoreLimit,
            key=name,
            default_help=default,
            section="limits (each is remembered; none lifts it)",
        )
        flags.append(flag)
    return tuple(flags)


# ---------------------------------------------------------------- how rows are read


def _column(name: str, text: str, other_name: str = "") -> Flag:
    return Flag(
        text,
        names=f"--{name}-column {other_name}",
        metavar="NAME",
        key=f"data.{name}_column",
        section="the columns of a table",
    )


_ROWS = "how rows are read"
READING = (
    replace(_column("prompt", "a table's input, in one or more columns"), nargs="+"),
    _column("completion", "its answers or labels"),
    _column("chosen", "the better answers of preference pairs"),
    _column("rejected", "the worse ones"),
    _column("text", "a column of plain text", "--dataset-text-field"),
    _column("messages", "a column of conversations"),
    Flag(
        "the table's first line is data, and its columns are named 1, 2 ...",
        names="--no-header",
        const=False,
        key="data.header",
        section="the columns of a table",
    ),
    Flag(
        "a system message for chats without one; for a member's or a test's rows, it takes the "
        "place of the run's",
        names="--system --system-prompt",
        metavar="TEXT",
        key="data.system",
        section=_ROWS,
    ),
    Flag(
        "a column label beside chats is a class, or a verdict on the answer",
        names="--label-means",
        parse=str.lower,
        metavar="WHAT",
        key="data.label_means",
        section=_ROWS,
    ),
    Flag(
        "a multiple choice's answer counts from-0 or from-1, or is its text",
        names="--answer-numbers",
        parse=str.lower,
        metavar="HOW",
        key="data.answer_numbers",
        section=_ROWS,
    ),
    Flag(
        "read values such as NaN and NULL, which otherwise count as missing",
        names="--nan-is-text",
        const=True,
        key="data.nan_is_text",
        section=_ROWS,
    ),
    Flag(
        "go on even if more than 1 % of the rows cannot be read, and leave those out",
        names="--skip-bad-rows",
        const=True,
        key="data.skip_bad_rows",
        section=_ROWS,
    ),
)
"""The flags that say how the user's files are read. Each sets one key of the spec's [data]."""
MAX_TOKENS = Flag(
    "take only the start of the data, such as 500M tokens; the rest is neither downloaded nor read",
    names="--max-tokens",
    parse=token_count,
    metavar="N",
    default_help="all of it",
    section=_ROWS,
)


# ---------------------------------------------------------------- where a model goes


def _gguf_type(word: str) -> str:
    """Parses a GGUF type in either case, since llama.cpp spells them in capitals."""
    if word.lower() not in GGUF_TYPES:
        raise argparse.ArgumentTypeError(
            f"takes {', '.join(GGUF_TYPES)}, not {word!r}. If that is DIR, put it before --gguf; "
            "for another type, write f16 and give that file to llama-quantize"
        )
    return word.lower()


EXPORT = "where the model goes"
GGUF = Flag(
    "write a GGUF file, for llama.cpp and Ollama; a Modelfile comes with it, and TYPE is one of "
    f"{', '.join(GGUF_TYPES)}",
    parse=_gguf_type,
    metavar="TYPE",
    nargs="?",
    const=DEFAULT_GGUF_TYPE,
    default_help=f"the type {DEFAULT_GGUF_TYPE}",
    section=EXPORT,
)
OLLAMA = Flag(
    "give the model to Ollama under this name; an earlier model of that name is kept under "
    "another, and the type is the best that fits this machine's card, unless --gguf names one",
    metavar="NAME",
    section=EXPORT,
)
PUSH = Flag(
    "upload the export to the Hugging Face hub; a new repository, such as ada/my-model, is private",
    metavar="REPO",
    section=EXPORT,
)
ALLOW_PUBLIC = Flag(
    "let --push upload to a repository that is public, which is otherwise refused", section=EXPORT
)
