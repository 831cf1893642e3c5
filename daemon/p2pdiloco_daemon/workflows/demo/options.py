"""The options of `demo`."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from p2pdiloco.spec import Preset
from p2pdiloco_daemon.network.ports import port_number
from p2pdiloco_daemon.options.flags import Flag, Options
from p2pdiloco_daemon.options.numbers import count_of, positive_number_of
from p2pdiloco_daemon.options.shared import DEVICE
from p2pdiloco_daemon.storage.directories import STATUS_PORT

NODES_MAX = 16
"""The most nodes of a demo. More training processes would only overload one machine."""

CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
"""The pretrained model of the tasks chat, rl and agent, unless `--model` names another."""


@dataclass(frozen=True, kw_only=True)
class DemoOptions(Options):
    USUAL = "--nodes --minutes --task --strategy --device --dir"

    nodes: Annotated[
        int, Flag("how many nodes to start", parse=count_of("nodes", NODES_MAX), metavar="N")
    ] = 3
    minutes: Annotated[
        float | None,
        Flag(
            "end after this many minutes",
            parse=positive_number_of("minutes"),
            metavar="N",
            default_help="at Ctrl-C",
        ),
    ] = None
    dir: Annotated[
        Path | None,
        Flag(
            "keep everything here, so that the demo can resume",
            default_help="a temporary directory, of which the checkpoint is kept",
        ),
    ] = None
    port: Annotated[
        int, Flag("the port of the first node's status page; the others follow", parse=port_number)
    ] = STATUS_PORT
    device: Annotated[str, DEVICE] = "auto"
    json: Annotated[bool, Flag("print the outcome as one JSON object on the last line")] = False

    # These describe a new demo, and are None unless they are given.
    strategy: Annotated[
        Literal["quorum", "diloco", "gossip", "factored"] | None,
        Flag("quorum, diloco, gossip or factored", metavar="NAME", default_help="quorum"),
    ] = None
    task: Annotated[
        Literal["text", "chat", "vision", "rl", "agent"] | None,
        Flag(
            "text, chat, vision, rl or agent; chat fine-tunes a pretrained model with LoRA, vision "
            "reads printed digits, rl teaches a pretrained model from rewards to answer questions "
            "about a text, and agent teaches it to chain tool calls, from a few demonstrations and "
            "then from rewards",
            metavar="TASK",
            default_help="text",
        ),
    ] = None
    model: Annotated[
        str | None,
        Flag(
            "the pretrained model of --task chat, rl, agent or vision",
            default_help=f"{CHAT_MODEL}, 269 MB; none for vision",
            one_of="model",
        ),
    ] = None
    preset: Annotated[
        Preset | None,
        Flag(
            "the new model of --task text or vision; with --task rl it learns to guess a number, "
            "and nothing is downloaded",
            default_help="tiny, or for vision tiny-vit",
            one_of="model",
        ),
    ] = None
    data: Annotated[
        str | None,
        Flag(
            "the data of --task chat or vision",
            metavar="PATH",
            default_help="generated word problems, or digits",
        ),
    ] = None
