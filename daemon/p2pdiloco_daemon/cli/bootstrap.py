"""`p2pdiloco bootstrap FILE`: checks and signs a run's spec, and runs its bootstrap peer.

`train` does the same through `add_peer_options`, `opened_run` and `serve`.

Two kinds of relay appear here. `--relay` takes the ticket of a *dedicated relay*, a machine that
runs `p2pdiloco relay` and through which this peer is dialed. `--meet-at` chooses the relays where
members find each other to open their *tunnels*, which are QUIC connections through home routers.
The peer's options have the first kind in `relays`, and the second in `meeting`.
"""

import argparse
import asyncio
import gc
import logging
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from p2pdiloco.data.paths import locate
from p2pdiloco.errors import UserError
from p2pdiloco.spec import WAIT_FOR_MAX, RunSpec
from p2pdiloco.spec.files import sha256_of
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_ticket import RelayTicket, read_ticket
from p2pdiloco_bootstrap.membership.relay_urls import require_valid_variable
from p2pdiloco_daemon.bootstrap_peer.owner_files import OwnerFiles, lock_after_commands
from p2pdiloco_daemon.bootstrap_peer.relay_choice import RelayChoice, choose_relays, named_relays
from p2pdiloco_daemon.bootstrap_peer.run_file import (
    bootstrap_peer_directory,
    owner_key_path,
    read_owner,
)
from p2pdiloco_daemon.cli.check import resolve_draft
from p2pdiloco_daemon.cli.drafting.spec_file import set_sequence_length
from p2pdiloco_daemon.cli.options.kept_options import Typed, add_forget_option, recall_options
from p2pdiloco_daemon.cli.options.numbers import count_of
from p2pdiloco_daemon.cli.options.ports import (
    add_announce_option,
    add_upnp_option,
    announced_addresses,
    port_number,
    require_free,
)
from p2pdiloco_daemon.cli.options.tunnel import add_meeting_option
from p2pdiloco_daemon.cli.runs.peer_place import free_port
from p2pdiloco_daemon.cli.runs.tries import directory_for, note_given_keys
from p2pdiloco_daemon.preflight.launch import ANY_HARDWARE, Hardware
from p2pdiloco_daemon.preflight.merge_costs import MEMBERS
from p2pdiloco_daemon.preflight.report import Report
from p2pdiloco_daemon.preflight.signing import (
    AnyReport,
    prepare_run,
    read_signed_spec,
    served_files,
)
from p2pdiloco_daemon.preflight.summary import summary_rows, summary_warnings
from p2pdiloco_daemon.storage.directories import (
    directory_path,
    node_directory,
    owners_node,
    remember_bootstrap_peer,
)
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.join_options import (
    KEPT_BY_BOOTSTRAP_PEER,
    bootstrap_words,
    remember_options,
)
from p2pdiloco_daemon.storage.lock_probe import is_in_use
from p2pdiloco_daemon.system.log import configure_logging
from p2pdiloco_daemon.system.log_file import open_log_file
from p2pdiloco_daemon.system.processes.forkserver import GetForkserver, forkserver_on_demand
from p2pdiloco_daemon.system.signals import add_supervisor_option
from p2pdiloco_daemon.system.terminal import say, styled, warn, warning_line

if TYPE_CHECKING:
    from p2pdiloco_daemon.bootstrap_peer.app import Companion
    from p2pdiloco_daemon.bootstrap_peer.context import BootstrapPeerOptions

PORT = 8600
"""The bootstrap peer's default port. It is fixed, so that there is one number to forward."""

PAGE_PORT = 8699
"""The default port of its status page. Nodes take 8700, and a demo's nodes count up from there."""


def add_parser(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser(
        "bootstrap",
        description="Starts the bootstrap peer, through which members find the run, and keeps it "
        "running until you press Ctrl-C. It first checks the run in FILE as `p2pdiloco check` "
        "does, and signs it with the owner's key beside FILE. It then prints the invite, and says "
        "which machines can reach this peer. The peer does not train: `p2pdiloco join` does. It "
        "follows the merges, and keeps the newest model for `p2pdiloco export`, and the best one "
        "if this machine can evaluate it. Members behind home routers meet at a relay (see "
        "--meet-at), and then continue without this peer.",
    )
    parser.add_argument("file", type=Path, metavar="FILE", help="as `p2pdiloco new` wrote it")
    add_peer_options(parser)
    parser.add_argument(
        "--no-follow",
        action="store_true",
        help="for a small machine or link: keep no merged model, and have no status page",
    )
    add_supervisor_option(parser)
    # A training script that starts its own run passes this. The peer then outlasts that script,
    # for as long as the run has members. The flag is ignored without `--supervisor-fd`.
    parser.add_argument("--outlast", action="store_true", help=argparse.SUPPRESS)
    # The action `Typed` adds an option to `typed` if the user has typed it on the command line.
    parser.set_defaults(run=run, typed=frozenset())


def add_peer_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options of the bootstrap peer, which `bootstrap` and `train` share."""
    _add_run_options(parser.add_argument_group("the bootstrap peer"))
    _add_network_options(parser.add_argument_group("how the members reach this machine"))


def _add_run_options(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--wait-for",
        type=count_of("members", WAIT_FOR_MAX),
        metavar="N",
        help="hold the first step until N machines are ready, yours included if it trains; "
        "`p2pdiloco start` starts without the missing ones (default: each starts when it is ready)",
    )
    parser.add_argument(
        "--no-evaluate",
        action="store_true",
        help="do not evaluate the merged models, and so keep no best model",
    )
    parser.add_argument(
        "--patience",
        type=count_of("evaluations"),
        metavar="N",
        help="early stopping: end the run for good after N evaluations without a new best; "
        "evaluations count only if they are at least 5%% of the run apart and have enough "
        "examples to rule out a gain, so that noise cannot end it (default: train to the end)",
    )
    parser.add_argument(
        "--dir",
        type=directory_path,
        help="directory of the peer: its key, first weights and data (default: one per run "
        "under your data directory)",
    )
    parser.add_argument(
        "--status-port",
        type=port_number,
        metavar="PORT",
        help=f"port of the status page on 127.0.0.1 (default: {PAGE_PORT}, or else a free one)",
    )
    add_forget_option(parser, KEPT_BY_BOOTSTRAP_PEER)


def _add_network_options(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--listen",
        action=Typed,
        default="0.0.0.0",
        metavar="HOST",
        help="IP address to be reached at (default: all of this machine's, IPv4 and IPv6)",
    )
    parser.add_argument(
        "--port",
        action=Typed,
        type=port_number,
        default=PORT,
        help="port for the other nodes, for TCP and UDP; it need not be open to the outside if "
        "they meet at a relay (default: %(default)s, or the next that is free)",
    )
    add_meeting_option(parser)
    add_announce_option(parser)
    add_upnp_option(parser)
    parser.add_argument(
        "--relay",
        action="append",
        default=[],
        metavar="TICKET",
        help="be reached through a relay, for when nobody can dial this machine: the line that "
        "`p2pdiloco relay` prints on a machine that can be dialed; may be repeated",
    )


def run(arguments: argparse.Namespace) -> int:
    draft, owner = find_run(arguments)
    with opened_run(arguments, draft, owner) as options:
        serve(options)
    return 0


def find_run(arguments: argparse.Namespace) -> tuple[RunSpec, Identity]:
    """Returns the file's draft and the owner's key. Sets `arguments.dir`, but writes no file.

    The usual directory is that of `--dir`, or else the run's default one. Beside it there may be
    numbered ones, in which `train` has started a new run after each change of the draft. This takes
    the directory whose run matches the draft, and otherwise the usual one, where `opened_run`
    refuses a draft that contradicts the signed run. It never starts a numbered directory, because
    the service also runs this command, unattended.
    """
    draft = read_spec_file(arguments.file)
    owner = read_owner(arguments.file)
    unnumbered = arguments.dir or bootstrap_peer_directory(draft.name, owner.public_key)
    directory, differences = directory_for(draft, owner, unnumbered)
    arguments.dir = unnumbered if differences else directory
    return draft, owner


@contextmanager
def opened_run(
    arguments: argparse.Namespace,
    draft: RunSpec,
    owner: Identity,
    num_members: int = MEMBERS,
    hardware: Hardware = ANY_HARDWARE,
    get_forkserver: GetForkserver | None = None,
) -> Iterator["BootstrapPeerOptions"]:
    """Locks the run's directory, and yields the options with which to run its bootstrap peer.

    A run that has not started yet is checked and signed first. The check forecasts the costs for a
    group of `num_members`. Without `get_forkserver`, the check starts a forkserver of its own,
    which ends with the check. The options of the last start are added to `arguments`.
    """
    directory: Path = arguments.dir
    # A peer that already runs here holds the port too. The lock's error explains that better.
    if not is_in_use(directory):
        _settle_options(arguments)
    # While no peer runs, an owner's command may lock the directory to deliver an order itself. This
    # waits until such a command is done.
    with lock_after_commands(directory) as lock:
        # A forked child must not go on holding the lock after this process is killed.
        os.register_at_fork(after_in_child=lock.close)
        if arguments.supervisor_fd is None:  # A supervisor keeps the output by itself.
            open_log_file(directory)
        signed_before = read_signed_spec(directory)
        resumed_spec = signed_before.spec if signed_before else None
        draft_with_wait = _waiting_for(arguments.wait_for, draft, resumed_spec)
        resolved_draft = resolve_draft(draft_with_wait, resumed_spec)
        if signed_before:
            doing = f"resuming the run in {directory}; its model and data are not read again"
        else:
            doing = "checking the run and making its first weights ..."
        say(doing, file=sys.stderr)
        base = arguments.file.absolute().parent
        with ExitStack() as stack:
            if get_forkserver is None:
                get_forkserver = stack.enter_context(forkserver_on_demand("torch", preloaded=()))
            show = partial(_show, resolved_draft, hardware)
            signed = prepare_run(
                resolved_draft,
                owner,
                directory,
                base,
                show,
                get_forkserver(),
                num_members,
                hardware,
                partial(_keep_length, arguments.file),
            )
        _show_code(signed.spec, base)
        with logging_store_errors():
            if not signed_before:
                OwnerFiles(directory, signed).note_new_run()
                note_given_keys(draft, directory)  # These are the TOML keys that the file sets.
            signing_key_path = owner_key_path(arguments.file)
            OwnerFiles(directory, signed).remember_key(signing_key_path)
        remember_options(directory, bootstrap_words(arguments))
        yield _prepare_peer(arguments, owner, signed, directory)


def _settle_options(arguments: argparse.Namespace) -> None:
    """Adds the options of the last start, picks a port, and raises UserError for mistakes.

    This comes before the preflight check, which takes long.
    """
    # The saved options are a command line of `bootstrap`, so they need its parser, also in `train`.
    commands = argparse.ArgumentParser().add_subparsers()
    add_parser(commands)
    recall_options(commands.choices["bootstrap"], arguments, KEPT_BY_BOOTSTRAP_PEER)
    if "port" in arguments.typed or arguments.announce:
        require_free(arguments.listen, arguments.port, "--port")
    else:
        arguments.port = free_port(arguments.listen, arguments.port, arguments.dir)
    if arguments.status_port:
        require_free("127.0.0.1", arguments.status_port, "--status-port")
    _require_valid_addresses(arguments)
    if arguments.patience and (arguments.no_evaluate or arguments.no_follow):
        raise UserError(
            "--patience needs the evaluations that --no-evaluate and --no-follow turn off; leave "
            "one out, or take it back with --forget"
        )


def _require_valid_addresses(arguments: argparse.Namespace) -> None:
    """Raises UserError if an announced address or a relay is malformed.

    The values are parsed here only for their errors, and again where they are used.
    """
    announced_addresses(arguments.announce)
    _tickets(arguments.relay)
    named_relays(arguments.meet_at)
    require_valid_variable()  # This checks the environment variable P2PDILOCO_RELAYS.


def _waiting_for(count: int | None, draft: RunSpec, started: RunSpec | None) -> RunSpec:
    """Returns the draft with `sync.wait_for` set to `count`, the value of `--wait-for`.

    That key is signed, so a run that has started keeps its own value.
    """
    if started:
        signed_count = started.sync.wait_for
        if count not in (None, signed_count):
            ignored = f"--wait-for {count} is ignored, because the run was signed to wait for"
            if signed_count:
                warn(
                    f"{ignored} {signed_count}; to begin with fewer machines, run `p2pdiloco start`"
                )
            else:
                warn(f"{ignored} nobody")
        count = signed_count
    if count in (None, draft.sync.wait_for):
        return draft
    sync = draft.sync.model_copy(update={"wait_for": count})
    return draft.model_copy(update={"sync": sync})


def _tickets(texts: Sequence[str]) -> tuple[RelayTicket, ...]:
    """Parses the tickets of `--relay`, and drops duplicates."""
    return tuple(dict.fromkeys(map(read_ticket, texts)))


def _settle_relays(arguments: argparse.Namespace, files: OwnerFiles) -> RelayChoice:
    """Chooses the relays at which the run's tunnels meet, and saves them for the invites."""
    choice = choose_relays(
        arguments.meet_at,
        is_older_run=not files.read().began_with_tunnels,
        listen_host=arguments.listen,
        upnp=not arguments.no_upnp,
        has_tickets=bool(arguments.relay),
    )
    files.remember_relays(choice.names)
    return choice


def _keep_length(file: Path, length: int) -> None:
    """Writes the length that the check has chosen to the file, so that the file names this run."""
    set_sequence_length(file, length)
    say(
        f"data.sequence_length is lowered to {length:,} tokens, the most that fits this machine",
        file=sys.stderr,
    )


def _show(draft: RunSpec, hardware: Hardware, report: AnyReport) -> None:
    """Prints the report of the preflight check, or only its summary if the output is brief."""
    brief = []
    # The report of a script's run has no summary, but such a run's output is never brief.
    if isinstance(report, Report):
        rows = summary_rows(report, draft, trains_here=hardware.node is not None)
        brief = [f"{styled(label.ljust(8), 'bold')} {text}" for label, text in rows.items()]
        brief += map(warning_line, summary_warnings(report))
    say("\n".join([*report.lines(), ""]), brief="\n".join(brief), file=sys.stderr)


def _show_code(spec: RunSpec, base: Path) -> None:
    """Prints how members agree to the run's code, and warns if the signed file has changed."""
    if not spec.task_code:
        return
    lines = [f"members agree to the run's code with: join --allow-code {spec.code_digest}"]
    with suppress(OSError):
        path = locate(spec.task_code, base)
        if path and sha256_of(path) != spec.code_digest:
            lines.append(f"warning: {path} has changed, but the run keeps the code that it signed")
    say("\n".join(lines), file=sys.stderr)


def _prepare_peer(
    arguments: argparse.Namespace, owner: Identity, signed: SignedSpec, directory: Path
) -> "BootstrapPeerOptions":
    """Saves the choice of relays in the directory, and returns the bootstrap peer's options."""
    files = served_files(signed.spec, directory)
    own_node = None
    with suppress(UserError):  # The error means that the user has no home directory.
        own_node = owners_node(signed.run_id) or node_directory(signed.run_id)
    # Imported late, because hivemind takes seconds and mistakes should be reported at once.
    from p2pdiloco_daemon.bootstrap_peer.context import BootstrapPeerOptions

    return BootstrapPeerOptions(
        directory=directory,
        signed=signed,
        owner=owner,
        say=say,
        listen=(arguments.listen, arguments.port),
        files=files,
        announced=announced_addresses(arguments.announce),
        upnp=not arguments.no_upnp,
        relays=_tickets(arguments.relay),
        meeting=_settle_relays(arguments, OwnerFiles(directory, signed)),
        status_ports=(PAGE_PORT, 0) if arguments.status_port is None else (arguments.status_port,),
        follows=not arguments.no_follow,
        evaluates=not arguments.no_evaluate,
        patience=arguments.patience,
        node_directory=own_node,
        supervisor_fd=arguments.supervisor_fd,
        outlasts=arguments.outlast and arguments.supervisor_fd is not None,
    )


def serve(options: "BootstrapPeerOptions", companion: "Companion | None" = None) -> None:
    """Runs the bootstrap peer until it is stopped, or until `companion` returns.

    `train` passes a companion that trains on this machine and exports the model.
    """
    from p2pdiloco_daemon.bootstrap_peer.app import run_bootstrap_peer

    configure_logging()
    # A peer that another program has started, such as the demo, must not become the default run of
    # the owner's commands.
    if options.supervisor_fd is None:
        remember_bootstrap_peer(options.directory)
    # A line for each merge would scroll the invite away. The status page has them.
    logging.getLogger("p2pdiloco_daemon.shell.node_shell").setLevel(logging.WARNING)
    gc.freeze()  # A collection that walks torch's objects would stop the loop for half a second.
    asyncio.run(run_bootstrap_peer(options, companion))
