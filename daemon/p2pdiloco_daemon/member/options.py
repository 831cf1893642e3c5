"""The options of `join`, of which `train` shares those for the learner."""

import argparse
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, ClassVar, Literal, Self

from p2pdiloco.limits.settings import NAMES
from p2pdiloco_bootstrap.membership.relay_urls import TunnelUse
from p2pdiloco_daemon.member.delivery_lease import SERVE_HOURS, SERVE_HOURS_MAX
from p2pdiloco_daemon.member.own_settings import checked_setting
from p2pdiloco_daemon.network.ports import (
    host_and_port,
    listen_host_and_port,
    port_number,
)
from p2pdiloco_daemon.options.flags import Flag, Operand
from p2pdiloco_daemon.options.numbers import count_of
from p2pdiloco_daemon.options.peer_options import NOT_IN_ARGV, PeerOptions, Remembered
from p2pdiloco_daemon.options.shared import (
    ANNOUNCE,
    DEVICE,
    DIRECTORY,
    JSON_EVENTS,
    MAX_TOKENS,
    NETWORK,
    NO_UPNP,
    READING,
    RUN,
    TUNNEL,
    VERBOSE,
    limit_flags,
)
from p2pdiloco_daemon.storage.directories import STATUS_PORT
from p2pdiloco_daemon.storage.local_runs import ID_DIGITS
from p2pdiloco_daemon.training.rollout_backends import BACKENDS, TORCH

PREFIX_DIGITS_MIN = 12
"""The fewest hex digits that identify the code, as in the short ids of git and Docker."""
TAG_START_CHARS_MAX = 70
"""Ollama takes 80 characters for a tag, of which the run's id needs the rest."""

_END = "when the run is finished"
_IDENTITY = "among the other members"
_SERVING = "generating text"
_DEVICES = "devices"
_FIT = "memory and speed (default: the fastest way that fits)"
_OWN_DATA = "your own data (how it is read is remembered until the next --data)"


def digest_prefix(text: str) -> str:
    """Parses the value of `--allow-code` into lower-case hex digits."""
    digits = text.strip().lower().removeprefix("sha256:")
    if not re.fullmatch(rf"[0-9a-f]{{{PREFIX_DIGITS_MIN},64}}", digits):
        raise argparse.ArgumentTypeError(
            f"expected the SHA-256 of the run's code, or at least its first {PREFIX_DIGITS_MIN} "
            f"hex digits, got {text!r:.80}"
        )
    return digits


def _hours_to_serve(text: str) -> float:
    with suppress(ValueError):
        if 0 <= float(text) <= SERVE_HOURS_MAX:
            return float(text)
    raise argparse.ArgumentTypeError(f"expected 0 to {SERVE_HOURS_MAX} hours, got {text!r}")


def _address_text(address: tuple[str, int]) -> str:
    host, port = address
    return f"{host}:{port}"


def _absolute(folder: str) -> str:
    return str(Path(os.path.expanduser(folder)).absolute())


def as_own_setting(flag: Flag, key: str | None = None) -> Flag:
    """Returns a flag of the spec's [data] as one that stands for a member's `--set KEY=VALUE`."""
    key = key or flag.key
    if flag.const is not None:
        return replace(flag, key=None, const=f"{key}={flag.const}".lower())
    parse = flag.parse or str
    return replace(flag, key=None, parse=lambda text: checked_setting(f"{key}={parse(text)}"))


OWN_READING = (
    *map(as_own_setting, READING),
    Flag(
        "set another key for reading your data, such as data.encoding=cp1252",
        parse=checked_setting,
        metavar="KEY=VALUE",
        section=MAX_TOKENS.section,
    ),
)
"""The flags with which `join` and `eval` say how the user's own files are read."""


@dataclass(frozen=True, kw_only=True)
class JoinOptions(PeerOptions):
    """What `join` is asked to do. It becomes part of `NodeOptions` once the devices are known.

    The node keeps `name`, `data`, `allow_code` and `limits` in other files of its directory. All
    other fields that are not `Remembered` hold for one start.
    """

    IS_NODE: ClassVar[bool] = True
    USUAL = (
        "INVITE --follow --name --ollama --serve --device --precision --upload --memory "
        "--threads --hours --traffic --on-battery --data --dir --verbose"
    )

    invite: Annotated[
        str | None,
        Operand("the line that the owner sent", nargs="?", default_help="your last run"),
        NOT_IN_ARGV,
    ] = field(default=None, repr=False)
    dir: Annotated[
        Path | None,
        replace(
            DIRECTORY,
            help="where the node keeps its key and checkpoints",
            default_help="one per run under your data directory, which a later `join` finds again",
        ),
    ] = None
    run: Annotated[str | None, replace(RUN, default_help="the one joined last"), NOT_IN_ARGV] = None
    """Another process is given the chosen directory instead."""
    port: Annotated[
        int,
        Flag(
            "the port of the status page, on this machine only",
            parse=port_number,
            default_help=f"{STATUS_PORT}, or else a free one",
        ),
        Remembered(saves_default=True),
    ] = STATUS_PORT
    unless_ended: Annotated[
        bool,
        Flag(
            "exit at once if the node has left, or its run is finished and the owner has the final "
            "model; for a start at login"
        ),
    ] = False
    allow_code: Annotated[
        str | None,
        Flag(
            "in a run whose rewards are its owner's Python code: agree to run the file with this "
            f"SHA-256, of which the first {PREFIX_DIGITS_MIN} digits suffice; is remembered",
            parse=digest_prefix,
            metavar="DIGEST",
            default_help="ask on a terminal",
        ),
    ] = None
    verbose: Annotated[bool, VERBOSE] = False
    json: Annotated[bool, JSON_EVENTS] = False

    listen: Annotated[
        tuple[str, int],
        Flag(
            "the address for the other nodes",
            parse=listen_host_and_port,
            metavar="HOST:PORT",
            default_help="every interface, IPv4 and IPv6, any free port",
            section=NETWORK,
        ),
        Remembered(host_and_port, _address_text),
    ] = ("0.0.0.0", 0)
    via: Annotated[
        tuple[str, ...],
        Flag(
            "also try this member, for when the peers of the invite are down; its status page and "
            "`p2pdiloco status` show the line for newcomers; may be repeated",
            parse=str.strip,
            metavar="ADDRESS",
            section=NETWORK,
        ),
        Remembered(),
    ] = ()
    announce: Annotated[tuple[str, ...], ANNOUNCE, Remembered()] = ()
    no_upnp: Annotated[bool, NO_UPNP, Remembered()] = False
    tunnel: Annotated[TunnelUse, TUNNEL, Remembered()] = "auto"

    name: Annotated[
        str | None,
        Flag(
            "what the other members see as this node's name; is remembered, and an empty one "
            "clears it",
            default_help="the name in the invite, or else the end of its id",
            section=_IDENTITY,
        ),
    ] = None
    credit: Annotated[
        bool,
        Flag("agree that the model card lists that name; it may be published", section=_IDENTITY),
        Remembered(),
    ] = False
    new_key: Annotated[
        bool,
        Flag(
            "replace the node's key, once, after its directory was copied from a machine that "
            "still trains; it keeps its model and files, and needs INVITE",
            section=_IDENTITY,
        ),
    ] = False

    stay: Annotated[
        bool,
        Flag("keep serving the final model and the page until Ctrl-C", section=_END),
        Remembered(),
    ] = False
    follow: Annotated[
        bool,
        Flag(
            "also take the owner's next runs that name you; your limits hold for each run, and "
            "--data, --allow-code and --credit only for this one",
            section=_END,
        ),
        Remembered(displaces=("stay", "attach")),
    ] = False
    """It is saved only for `service install`. A `join` without it takes no new run."""
    ollama: Annotated[
        str | None,
        Flag(
            "give the finished model to Ollama under this name; it gets the best type that fits "
            "this machine's card, and the name is remembered until then",
            metavar="NAME",
            section=_END,
        ),
        Remembered(),
    ] = None
    serve_hours: Annotated[
        float | None,
        Flag(
            "if the owner is away: offer the final model to the others for at most this long, in "
            "the background and without a learner; 0 does not",
            parse=_hours_to_serve,
            metavar="HOURS",
            default_help=f"{SERVE_HOURS:g}",
            section=_END,
        ),
        Remembered(),
    ] = None

    limits: Annotated[Mapping[str, str], limit_flags(NAMES)] = field(default_factory=dict)
    """The text of each limit that is given, by the limit's name."""

    serve: Annotated[
        bool,
        Flag(
            "chat with the model while it trains; the status page gets a chat box, and its port "
            "and that of the other nodes answer OpenAI's API with the newest merge. This takes "
            "memory for a cache, and for a copy of the trained weights",
            names="--serve --rollouts",
            section=_SERVING,
        ),
        Remembered(),
    ] = False
    rollout_backend: Annotated[
        str,
        Flag(
            "the inference engine: p2pdiloco's own, or vllm, which is installed separately and "
            "takes only LoRA runs",
            choices=BACKENDS,
            section=_SERVING,
        ),
        Remembered(),
    ] = TORCH
    pacing_target: Annotated[
        float | None,
        Flag(
            "with --serve, in a run with calibrated pacing: the time per token above which a "
            "completion is late",
            metavar="SECONDS",
            default_help="twice the median of those that met no merge",
            section=_SERVING,
        ),
        Remembered(needs="serve"),
    ] = None

    device: Annotated[
        str, replace(DEVICE, section=_DEVICES), Remembered(displaces=("devices",))
    ] = "auto"
    devices: Annotated[
        str | None,
        Flag(
            "train on several GPUs as one learner: cuda:0,cuda:1, or a count, or all; cpu,cpu "
            "tries it without a GPU",
            metavar="LIST",
            section=_DEVICES,
        ),
        Remembered(displaces=("device", "attach")),
    ] = None
    shard: Annotated[
        bool,
        Flag(
            "with --devices: shard the model across them (FSDP2), so that a larger one fits",
            default_help="a replica on each, which is faster",
            section=_DEVICES,
        ),
        Remembered(needs="devices"),
    ] = False
    attach: Annotated[
        bool,
        Flag(
            "start no learner, and wait for a script that calls p2pdiloco.attach; such a script "
            "starts a node by itself, but this one outlives it",
            section=_DEVICES,
        ),
        Remembered(displaces=("devices", "compile")),
    ] = False

    base: Annotated[
        str | None,
        Flag(
            "in a run with an adapter: your copy of the pretrained model, which is checked by "
            "digest and never changed",
            metavar="FOLDER",
            default_help="the hub's cache, else the hub, else other peers",
        ),
        Remembered(write=_absolute),
    ] = None

    precision: Annotated[
        Literal["auto", "float32", "bf16", "fp16", "4bit"],
        Flag(
            "auto, float32, bf16, fp16 or 4bit; it holds for training, for rollouts and for a "
            "frozen base. 4bit (QLoRA) needs an adapter, and is chosen where 16 bits do not fit",
            metavar="TYPE",
            section=_FIT,
        ),
        Remembered(),
    ] = "auto"
    micro_batch: Annotated[
        int | None,
        Flag(
            "images or rows of text at once; fewer take less memory and give the same gradient",
            parse=count_of("examples"),
            metavar="N",
            section=_FIT,
        ),
        Remembered(),
    ] = None
    gradient_checkpointing: Annotated[
        Literal["auto", "on", "off"],
        Flag("recompute activations: less memory, but slower steps", section=_FIT),
        Remembered(),
    ] = "auto"
    compile: Annotated[
        bool,
        Flag(
            "compile the model's layers with torch.compile: the first step takes up to minutes, "
            "and later ones may be faster; needs a C++ compiler",
            section=_FIT,
        ),
        Remembered(displaces=("attach",)),
    ] = False

    data: Annotated[
        tuple[str, ...],
        Flag(
            "your own data, in a run whose members bring it; a file, folder or quoted pattern. It "
            "may be repeated, and is remembered. The files never leave this machine, but what the "
            "model learns from them does",
            metavar="PATH",
            section=_OWN_DATA,
        ),
    ] = ()
    hide_result: Annotated[
        bool,
        Flag(
            "do not tell the run's owner the loss and accuracy on your data; is remembered",
            section=_OWN_DATA,
        ),
        Remembered(),
    ] = False
    set: Annotated[
        tuple[str, ...], OWN_READING, as_own_setting(MAX_TOKENS, "data.max_tokens"), Remembered()
    ] = ()
    """How the member's own data is read, as `data.KEY=VALUE`."""

    serve_until: Annotated[float | None, Flag(None)] = None
    """A finished node gives this to the process that serves its final model in the background."""
    handover_fd: Annotated[int | None, Flag(None)] = None
    """A node gives this to the process that replaces it."""

    @property
    def is_service(self) -> bool:
        """Whether the service has started this node, which it does with `--unless-ended`."""
        return self.unless_ended

    def name_in_ollama(self, run_name: str, run_id: str) -> str:
        """Returns the name of `--ollama`. With `--follow`, the run's name and id join its tag."""
        assert self.ollama
        if not self.follow:
            return self.ollama
        folder, slash, last = self.ollama.rpartition("/")
        model, _, tag = last.partition(":")
        start = "-".join(filter(None, (tag, run_name)))[:TAG_START_CHARS_MAX]
        return f"{folder}{slash}{model}:{start}-{run_id[:ID_DIGITS]}"

    def merged(self, earlier: Self) -> Self:
        """Also drops the settings for the earlier data, if `--data` is given again."""
        earlier = replace(earlier, follow=False)
        return super().merged(replace(earlier, set=()) if self.data else earlier)

    def for_successor(self) -> Self:
        """Returns the options for the next process in a handover, less those that are applied."""
        return replace(self, name=None, limits={}, forget=(), new_key=False, handover_fd=None)

    def for_next_run(self, directory: Path) -> Self:
        """Returns the options for the owner's next run, less those that were given for this one."""
        of_this_run = ("invite", "run", "data", "set", "allow_code", "credit", "base", "via")
        defaults = {name: getattr(type(self), name) for name in of_this_run}
        given = self.given.difference(of_this_run)
        return replace(self.for_successor(), dir=directory, given=given, **defaults)
