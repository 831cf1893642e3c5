"""`p2pdiloco train`: does the owner's whole job, from writing the spec to exporting the model.

This module defines the flags, which are for the spec, the owner's node and its learner.
`workflows/train/job.py` does the work.
"""

import argparse
from dataclasses import replace
from pathlib import Path

from p2pdiloco.export.gguf_types import DEFAULT_GGUF_TYPE, GGUF_TYPES
from p2pdiloco_daemon.cli import bootstrap, join
from p2pdiloco_daemon.cli.export import add_allow_public, gguf_type
from p2pdiloco_daemon.cli.invite import invite_name
from p2pdiloco_daemon.cli.options.directory import directory_path
from p2pdiloco_daemon.cli.options.draft_flags import add_draft_options
from p2pdiloco_daemon.cli.options.limit_flags import add_limit_flags
from p2pdiloco_daemon.system.signals import add_supervisor_option
from p2pdiloco_daemon.system.terminal import add_json_option, add_verbose_option
from p2pdiloco_daemon.workflows.train.job import run_train
from p2pdiloco_daemon.workflows.train.options import TrainOptions


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "train",
        description="Does the owner's whole job: writes a run's description and key as `new` "
        "does, prints the invites, checks and serves the run as `bootstrap` does, trains here as "
        "`join` does, and at the end shows what was learnt and exports the model. Typed again "
        "after Ctrl-C or a crash, it resumes. Other options, an edited or copied FILE, or a change "
        "of the data or the model that the options name, make it another run. `train FILE` alone "
        "always resumes. Exit status 0 means that the model is written.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "file",
        nargs="?",
        type=Path,
        metavar="FILE",
        help="the run's description; it is written if options describe the run (default: named "
        "after the data, in the working directory)",
    )
    _add_from_option(parser)
    parser.add_argument(
        "--invite",
        nargs="+",
        action="extend",
        default=[],
        type=invite_name,
        metavar="NAME",
        help="print an invite for each of these people (default: one, or as many as --wait-for "
        "needs beside this machine)",
    )
    parser.add_argument(
        "--until",
        metavar="TIME",
        help="have the model exported by this time, such as 07:00, or after this long, such as 8h. "
        "The run is shortened to what the members can train by then, and its learning rate decays "
        "towards that end. A restart keeps the deadline",
    )
    parser.add_argument(
        "--out",
        type=directory_path,
        metavar="DIR",
        help="where to export the model (default: NAME-model, beside FILE)",
    )
    parser.add_argument(
        "--gguf",
        nargs="?",
        const=DEFAULT_GGUF_TYPE,
        type=gguf_type,
        choices=GGUF_TYPES,
        help="also export it for llama.cpp and Ollama, beside the model (default type: %(const)s)",
    )
    parser.add_argument(
        "--ollama",
        metavar="NAME",
        help="also give the model to Ollama under this name, in the best type that fits this "
        "machine's graphics card, unless --gguf names one; it is checked before the training, and "
        "remembered until it is done",
    )
    parser.add_argument(
        "--push",
        metavar="REPO",
        help="also upload what is exported to this repository on the Hugging Face hub; a new one "
        "is private, and is made before the training",
    )
    add_allow_public(parser)
    parser.add_argument(
        "--stay",
        action="store_true",
        help="after the export, keep the status page up and serve late members until Ctrl-C; with "
        "--rollouts, the final model goes on answering",
    )
    parser.add_argument(
        "--no-train",
        action="store_true",
        help="leave the training to the other members, so that the run need not fit this machine; "
        "it still serves the run and exports the model",
    )
    add_verbose_option(parser)
    add_json_option(parser)
    add_draft_options(parser, default_adapter_help="lora, with --model")
    bootstrap.add_peer_options(parser, also_remembered=["ollama", "until"])
    _add_node_options(parser)
    add_supervisor_option(parser)
    parser.set_defaults(run=run, words=())


def _add_from_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--from",
        dest="from_run",
        metavar="RUN",
        help="start a new run from the result of this one, which `p2pdiloco runs` lists; it has "
        "that run's data, settings and named people, unless options give others",
    )


def _add_node_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options of `join` that `train` takes for its learner and its limits."""
    add_limit_flags(parser)
    join.add_serving_options(parser)
    join.add_device_options(parser)
    join.add_fit_options(parser)


def run(arguments: argparse.Namespace) -> int:
    options = TrainOptions.parsed(vars(arguments))
    flags = [word for word in arguments.words if word != "--" and Path(word) != options.file]
    draft_parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    add_draft_options(draft_parser)
    _add_from_option(draft_parser)
    _, other_flags = draft_parser.parse_known_args(flags)
    return run_train(replace(options, flags=tuple(flags), other_flags=tuple(other_flags)))
