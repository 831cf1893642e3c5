"""`p2pdiloco train`: does the owner's whole job, from writing the spec to exporting the model.

The work of `new` and `bootstrap` is done in this process, and `join` and `export` run as its
children. One forkserver starts all children, so torch and transformers are imported only once.
`train_spec.py` chooses the spec file, and `train_export.py` exports the model at the end.

A repeated command resumes, because each step finds what an earlier start has left. The command line
has options for three parties: the spec, the bootstrap peer, and the owner's own node. The last
functions here turn the node's options into *words*, the arguments of its `join`.

`arguments.typed` names options that were given even if they equal their defaults, and
`arguments.forget` names those whose remembered values are to be dropped.
"""

import argparse
import os
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from p2pdiloco.errors import UserError
from p2pdiloco.limits.settings import Limits
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_urls import require_valid_variable
from p2pdiloco_daemon.bootstrap_peer.owner_files import DEFAULT_INVITE, OWNER_INVITE, RELAY_INVITE
from p2pdiloco_daemon.cli import bootstrap, join
from p2pdiloco_daemon.cli.drafting.column_questions import has_keyboard
from p2pdiloco_daemon.cli.export import GGUF_TYPES, gguf_type
from p2pdiloco_daemon.cli.invite import invite_name
from p2pdiloco_daemon.cli.options.draft_flags import add_draft_options
from p2pdiloco_daemon.cli.options.limit_flags import add_limit_flags, given_limits
from p2pdiloco_daemon.cli.options.node_options import fit_preferences
from p2pdiloco_daemon.cli.runs.node_place import reserve_for_owner
from p2pdiloco_daemon.cli.runs.tries import directory_for, owner_of
from p2pdiloco_daemon.cli.train_export import FinalExport
from p2pdiloco_daemon.cli.train_spec import changed_data, leaves_length_open, spec_file_for
from p2pdiloco_daemon.limits.options import require_servable
from p2pdiloco_daemon.limits.sensors import this_machine
from p2pdiloco_daemon.preflight.launch import Hardware, OwnNode, require_gguf
from p2pdiloco_daemon.storage.directories import directory_path
from p2pdiloco_daemon.storage.join_options import KEPT, option_words, remembered_options
from p2pdiloco_daemon.system.processes.forkserver import (
    COMMANDS,
    GetForkserver,
    forkserver_on_demand,
)
from p2pdiloco_daemon.system.signals import add_supervisor_option
from p2pdiloco_daemon.system.terminal import add_verbose_option, say, warn

if TYPE_CHECKING:
    from p2pdiloco_daemon.bootstrap_peer.context import BootstrapPeerOptions

INVITES_MAX = 16
"""The most invites that `train` prints, because more would scroll out of a terminal.

`p2pdiloco invite` makes any number of further ones.
"""

_PEER_MODULE = "p2pdiloco_daemon.bootstrap_peer.app"
"""The module that imports torch and hivemind, which this process and its node both need."""


def add_parser(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser(
        "train",
        description="Does the owner's whole job: writes a run's description and key as `new` "
        "does, checks and serves the run as `bootstrap` does, prints the invites, trains here as "
        "`join` does, and at the end shows what was learnt and exports the model. Typed again "
        "after Ctrl-C or a crash, it resumes. Other options, or an edited or copied FILE, start a "
        "new run. Exit status 0 means that the model is written.",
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
        "--out",
        type=directory_path,
        metavar="DIR",
        help="where to export the model (default: NAME-model, beside FILE)",
    )
    parser.add_argument(
        "--gguf",
        nargs="?",
        const=GGUF_TYPES[0],
        type=gguf_type,
        choices=GGUF_TYPES,
        help="also export it for llama.cpp and Ollama, beside the model (default type: f16)",
    )
    parser.add_argument(
        "--push",
        metavar="REPO",
        help="also upload what is exported to this repository on the Hugging Face hub; a new one "
        "is private, and is made before the training",
    )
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
    add_draft_options(parser, adapter="lora, with --model")
    bootstrap.add_peer_options(parser)
    _add_node_options(parser)
    add_supervisor_option(parser)
    # The code of `bootstrap` reads `no_follow` and `outlast`, which `train` does not offer.
    parser.set_defaults(run=run, typed=frozenset(), no_follow=False, outlast=False)


def _add_node_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options of `join` that `train` passes on to the owner's node."""
    add_limit_flags(parser)
    join.add_serving_options(parser)
    join.add_device_options(parser)
    join.add_fit_options(parser)


def run(arguments: argparse.Namespace) -> int:
    _require_own_names(arguments.invite)
    if arguments.no_train and arguments.rollouts:
        raise UserError("--rollouts needs the node that --no-train leaves out; choose one of them")
    require_valid_variable()  # This checks the environment variable that names the relays.
    if arguments.push is not None:
        from p2pdiloco_daemon.export.push import require_account

        require_account(arguments.push)
    with forkserver_on_demand(_PEER_MODULE, COMMANDS) as get_forkserver:
        return _train(arguments, get_forkserver)


def _train(arguments: argparse.Namespace, get_forkserver: GetForkserver) -> int:
    """Finds or writes the spec file, trains and exports the model, and returns the exit code.

    The code is that of the export, or 130 if the command was stopped before the export.
    `arguments.file` and `arguments.dir` are set to the chosen file and bootstrap peer's directory.
    """
    arguments.file = spec_file_for(arguments, get_forkserver)
    draft = read_spec_file(arguments.file)
    if draft.model.module:
        raise UserError(f"{arguments.file} is a script's run; `p2pdiloco.attach` trains it")
    if arguments.rollouts:
        require_servable(draft)
    owner = owner_of(arguments.file, draft, arguments.dir)
    arguments.dir, changes = directory_for(draft, owner, arguments.dir)
    if changes:
        say(
            f"{arguments.file} differs from the run that has started ({'; '.join(changes[:5])}), "
            "so this is a new run with new invites; the old one resumes with its file as it was"
        )
    export = FinalExport(
        file=arguments.file,
        directory=arguments.dir,
        out=arguments.out,
        gguf=arguments.gguf,
        repository=arguments.push,
        get_forkserver=get_forkserver,
    )
    export.require_place()
    changed = changed_data(arguments.file, draft, arguments.dir)
    if changed:
        warn(
            f"{changed} has changed since the run began, which keeps the data that it "
            "had; for a new run, name a new file: p2pdiloco train NEW.toml --model ... --data ..."
        )
    # A file that differs from a run that has started was edited, so its length is the owner's.
    node = _own_node(arguments, chooses_length=leaves_length_open(arguments) and not changes)
    with suppress(KeyboardInterrupt):
        _serve(arguments, draft, owner, node, export, get_forkserver)
    if export.exit_code is None:
        say("stopped before the export; type the same command again to resume", file=sys.stderr)
        return 130
    return export.exit_code


def _serve(
    arguments: argparse.Namespace,
    draft: RunSpec,
    owner: Identity,
    node: OwnNode | None,
    export: FinalExport,
    get_forkserver: GetForkserver,
) -> None:
    """Checks and signs a new run, then runs its bootstrap peer together with the owner's node.

    The `OwnPart` runs that node, and calls `export.write` when the run has ended.
    """
    num_awaited = arguments.wait_for or draft.sync.wait_for
    num_own = 1 if node else 0
    num_friends = max(1, len(arguments.invite), num_awaited - num_own)
    num_members = num_own + num_friends
    precision = None if arguments.precision == "auto" else arguments.precision
    hardware = Hardware(device=_device_in(arguments), precision=precision, node=node)
    opening = bootstrap.opened_run(arguments, draft, owner, num_members, hardware, get_forkserver)
    with opening as options:
        forkserver = get_forkserver()
        if export.gguf:
            require_gguf(options.directory, forkserver)
        if export.repository:
            from p2pdiloco_daemon.export.push import require_repository

            require_repository(export.repository)
        spec = options.signed.spec
        directory = _reserve_node(options)
        export.device = _device_of_node(arguments, directory)
        options = replace(options, node_directory=directory, device=export.device)
        # Imported late, because hivemind takes seconds and mistakes should be reported at once.
        from p2pdiloco_daemon.bootstrap_peer.own_part import OwnPart

        asked = _asked_of_node(arguments)
        words = [f"--dir={directory}", *asked, *_node_words(arguments, spec)]
        part = OwnPart(
            directory,
            words,
            forkserver,
            export.write,
            stays=arguments.stay,
            must_train_here=bool(asked),
            trains=node is not None,
            node_stays=arguments.stay and _node_generates(arguments, spec, directory),
        )
        if spec.end_tokens is None:
            say("the run has no end; `p2pdiloco finish` ends it, and the model is then exported")
        invitees = _invitees(arguments.invite, options, num_own)
        options = replace(options, exports=True, omits_node=node is None, invitees=invitees)
        bootstrap.serve(options, part.run)


def _own_node(arguments: argparse.Namespace, *, chooses_length: bool) -> OwnNode | None:
    """Returns what the check must know of the owner's node, or None if there will be none."""
    if arguments.no_train:
        return None
    limits = Limits().changed(given_limits(arguments), this_machine())
    return OwnNode(
        preferences=fit_preferences(arguments),
        devices=arguments.devices,
        is_sharded=arguments.shard,
        rollouts=arguments.rollouts,
        rollout_backend=arguments.rollout_backend,
        limit_bytes=limits.memory_bytes,
        num_threads=limits.threads,
        is_required=bool(_asked_of_node(arguments)),
        is_unattended=not has_keyboard(),
        chooses_length=chooses_length,
    )


def _device_in(options: argparse.Namespace) -> str:
    """Returns the device that `--device` names, or the first of `--devices`."""
    if options.devices is None:
        return str(options.device)
    from p2pdiloco_daemon.learner.device import first_device  # imported late: torch takes seconds

    return first_device(options.devices)


def _device_of_node(arguments: argparse.Namespace, directory: Path) -> str:
    """Returns the device given on this command line, or else the one that the node remembers."""
    if "device" in arguments.typed or arguments.devices or "all" in arguments.forget:
        return _device_in(arguments)
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    join.add_device_options(parser)
    remembered, _ = parser.parse_known_args(remembered_options(directory) or ())
    return _device_in(remembered)


def _node_generates(arguments: argparse.Namespace, spec: RunSpec, directory: Path) -> bool:
    """Returns whether the owner's node generates text, and so can answer requests.

    It does in an RL run, and if `--rollouts` is given now or remembered from the last start.
    """
    if arguments.rollouts or spec.traits.rolls_out:
        return True
    return "all" not in arguments.forget and "--rollouts" in (remembered_options(directory) or ())


def _reserve_node(options: "BootstrapPeerOptions") -> Path:
    """Reserves a directory for the owner's node, and returns it.

    This must happen before the invites are printed. Otherwise a friend's `join` on this machine
    could take the directory first.
    """
    invites = options.owner_files.read().invites
    friends = {each.key for each in invites if each.name not in (OWNER_INVITE, DEFAULT_INVITE)}
    return reserve_for_owner(options.signed.run_id, friends)


def _require_own_names(names: list[str]) -> None:
    """Raises UserError if `--invite` has too many names, or an empty, reserved or repeated one."""
    folded = [name.casefold() for name in names]
    for name, key in zip(names, folded, strict=True):
        if key in ("", OWNER_INVITE, RELAY_INVITE) or folded.count(key) > 1:
            raise UserError(f"--invite {name!r}: that name is empty or taken; choose another")
    if len(names) > INVITES_MAX:
        raise UserError(f"--invite takes {INVITES_MAX} names; `p2pdiloco invite` makes more")


def _invitees(names: list[str], options: "BootstrapPeerOptions", num_own: int) -> tuple[str, ...]:
    """Returns the names for which invites are printed.

    These are the names given now, or else those of the last start. Names of the form friend-N are
    added until there is at least one, and enough for the members that the run waits for, beside the
    `num_own` nodes of the owner.
    """
    names = names or list(options.owner_files.invitees())
    num_wanted = min(INVITES_MAX, max(1, options.signed.spec.sync.wait_for - num_own))
    num_missing = max(0, num_wanted - len(names))
    placeholders = [f"friend-{number}" for number in range(1, num_wanted + 1)]
    unused = [name for name in placeholders if name not in names]
    return (*names, *unused[:num_missing])


def _asked_of_node(arguments: argparse.Namespace) -> list[str]:
    """Returns the options that the owner has given for the node, as arguments of `join`."""
    parser = argparse.ArgumentParser(add_help=False)
    _add_node_options(parser)
    names = [name for name in vars(parser.parse_args([])) if name in KEPT]
    words = [*option_words(arguments, names)]
    # `option_words` omits defaults such as "auto", which must still replace a remembered value.
    words += (f"--forget={name.replace('_', '-')}" for name in names if name in arguments.typed)
    words += (f"--{key.replace('_', '-')}={text}" for key, text in given_limits(arguments).items())
    return words


def _node_words(arguments: argparse.Namespace, spec: RunSpec) -> list[str]:
    """Returns the arguments of the owner's `join` that follow from the run and the peer's options.

    The owner is not asked to agree to the run's code or to name data, since both are the owner's.
    """
    words = [f"--listen={arguments.listen}:0", f"--name={OWNER_INVITE}"]
    if "all" in arguments.forget:
        words.append("--forget=all")
    if arguments.no_upnp:
        words.append("--no-upnp")
    elif "no-upnp" in arguments.forget:
        words.append("--forget=no-upnp")
    if arguments.meet_at:  # The owner has asked for tunnels, also on loopback or with --no-upnp.
        words.append("--tunnel=on")
    if arguments.status_port is not None:  # The default ports may then be in use.
        words.append("--port=0")
    if spec.adapter and spec.manifest and not spec.manifest.hub:  # Avoids a third copy of the base.
        words.append(f"--base={RunFiles.in_directory(arguments.dir.absolute()).base}")
    if spec.task_code:
        words.append(f"--allow-code={spec.code_digest}")
    if spec.data.source == "own":
        base = arguments.file.absolute().parent
        words += (f"--data={base / os.path.expanduser(path)}" for path in spec.data.paths)
    return words
