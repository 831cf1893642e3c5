"""Checks and signs a run, and starts its bootstrap peer, for `bootstrap` and `train`."""

import asyncio
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_ticket import RelayTicket, read_ticket
from p2pdiloco_bootstrap.membership.relay_urls import require_valid_variable
from p2pdiloco_daemon.limits.record import load_kept, record_at_start
from p2pdiloco_daemon.network.ports import PORT_MAX, announced_addresses, require_free
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    OWNER_NAME,
    OwnerFiles,
    UnsignedRun,
    lock_after_commands,
)
from p2pdiloco_daemon.owner.bootstrap_peer.options import PAGE_PORT, BootstrapOptions
from p2pdiloco_daemon.owner.bootstrap_peer.relay_choice import (
    RelayChoice,
    choose_relays,
    named_relays,
)
from p2pdiloco_daemon.owner.drafting.run_draft import resolve_draft
from p2pdiloco_daemon.owner.drafting.spec_file import set_sequence_length
from p2pdiloco_daemon.owner.preflight.forecast import MEMBERS
from p2pdiloco_daemon.owner.preflight.input_record import changed_input, subject_of
from p2pdiloco_daemon.owner.preflight.launch import ANY_HARDWARE, Hardware, OnBase
from p2pdiloco_daemon.owner.preflight.report import Report
from p2pdiloco_daemon.owner.preflight.signing import (
    AnyReport,
    prepare_run,
    read_signed_spec,
    require_same_run,
    served_files,
)
from p2pdiloco_daemon.owner.preflight.summary import summary_rows, summary_warnings
from p2pdiloco_daemon.owner.run_file import (
    bootstrap_peer_directory,
    directory_for,
    move_unsigned_run,
    note_given_keys,
    owner_key_path,
    read_owner,
)
from p2pdiloco_daemon.storage.directories import (
    people_directory,
    remember_bootstrap_peer,
)
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.join_options import remember_options
from p2pdiloco_daemon.storage.layout import is_in_use
from p2pdiloco_daemon.system.imports import freeze_objects, import_lasting
from p2pdiloco_daemon.system.log import configure_logging
from p2pdiloco_daemon.system.log_file import open_log_file
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.system.processes.forkserver import (
    Forkserver,
    running_forkserver,
)
from p2pdiloco_daemon.system.sensors import this_machine
from p2pdiloco_daemon.system.terminal import say, styled, warn, warning_line
from p2pdiloco_daemon.upgrade.successor import continue_run

if TYPE_CHECKING:
    from p2pdiloco_daemon.owner.bootstrap_peer.app import Companion
    from p2pdiloco_daemon.owner.bootstrap_peer.before_signing import Prepare
    from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions

PEER_MODULE = "p2pdiloco_daemon.owner.bootstrap_peer.app"
"""The module that imports torch and hivemind, which this process and its children need."""

PORTS_TRIED = 20
"""How many consecutive ports are tried, and so how many bootstrap peers can share a machine.

Counted from the default port, they all stay below the ports of the status pages.
"""


@dataclass(frozen=True, slots=True)
class SpecFile:
    """A spec file, the draft that it holds, and the owner's key beside it."""

    path: Path
    draft: RunSpec
    owner: Identity


def run_bootstrap(path: Path, draft: RunSpec, options: BootstrapOptions) -> None:
    """Serves the run of the spec file, which holds `draft`, until the peer is stopped."""
    file = SpecFile(path, draft, read_owner(path))
    directory = _directory_of(file, options.dir)
    if options.dir is None:
        move_unsigned_run(directory, file.owner)
    options = replace(options, dir=directory)
    continue_run(path, draft, file.owner, options.directory, options.continue_from)
    options = settled(options)
    with opened_run(file, options) as peer, ExitStack() as checking:
        forkserver = None
        if isinstance(peer.run, UnsignedRun):
            forkserver = checking.enter_context(running_forkserver(preloaded=()))

        async def prepare(
            peer: BootstrapPeerOptions, on_base: OnBase | None
        ) -> BootstrapPeerOptions:
            with checking:  # The forkserver's memory is not needed after the check.
                return await signed_run(file, peer, on_base, forkserver)

        serve(peer, prepare)


def settled(options: BootstrapOptions) -> BootstrapOptions:
    """Adds the options of the last start, picks a port, and raises UserError for mistakes.

    This comes before the imports and the check, which take long.
    """
    # A peer that already runs here holds the port too. The lock's error explains that better.
    if is_in_use(options.directory):
        return options
    options = options.recalled()
    if "port" in options.given or options.announce:
        require_free(options.listen, options.port, "--port")
    else:
        options = replace(options, port=_free_port(options.listen, options.port, options.directory))
    if options.status_port:
        require_free("127.0.0.1", options.status_port, "--status-port")
    _require_valid_addresses(options)
    if options.patience and (options.no_evaluate or options.no_follow):
        raise UserError(
            "--patience needs the evaluations that --no-evaluate and --no-follow turn off; leave "
            "one out, or take it back with --forget"
        )
    return options


@contextmanager
def opened_run(file: SpecFile, options: BootstrapOptions) -> Iterator[BootstrapPeerOptions]:
    """Locks the run's directory, and yields the options with which to start its bootstrap peer.

    A run that has not started yet is still unsigned in them, until `signed_run` has checked it.
    """
    directory = options.directory
    # While no peer runs, an owner's command may lock the directory to deliver an order itself. This
    # waits until such a command is done.
    with lock_after_commands(directory) as lock:
        # A forked child must not go on holding the lock after this process is killed.
        os.register_at_fork(after_in_child=lock.close)
        if options.supervisor_fd is None:  # A supervisor keeps the output by itself.
            open_log_file(directory)
        signed = read_signed_spec(directory)
        resumed_spec = signed.spec if signed else None
        draft_with_wait = _waiting_for(options.wait_for, file.draft, resumed_spec)
        draft = resolve_draft(draft_with_wait, file.path.absolute().parent, resumed_spec)
        if signed:
            say(f"resuming the run in {directory}", file=sys.stderr)
            require_same_run(signed, draft, file.owner, directory)
            _tell_of_change(draft, file.path, directory)
        run = signed or UnsignedRun.open(directory, draft, file.owner.public_key)
        files = OwnerFiles(directory, run)
        subject = None if signed else subject_of(file.draft, file.path.absolute().parent)
        with logging_store_errors():
            files.remember_key(owner_key_path(file.path))
            with suppress(UserError):  # The owner has no home directory.
                files.remember_people(people_directory(), options.port, subject)
        remember_options(directory, [str(file.path.absolute()), *options.to_saved()])
        yield _prepare_peer(options, file.owner, run)


async def signed_run(
    file: SpecFile,
    peer: BootstrapPeerOptions,
    on_base: OnBase | None,
    forkserver: Forkserver | None,
    num_members: int = MEMBERS,
    hardware: Hardware = ANY_HARDWARE,
    time_row: Callable[[Report], str] | None = None,
    more_rows: Mapping[str, str] | None = None,
) -> BootstrapPeerOptions:
    """Checks and signs the run unless it has started, and returns the options with its files.

    The check forecasts the costs for a group of `num_members`. `time_row` replaces what the summary
    says about the run's time, and `more_rows` are added to it.
    """
    directory = peer.directory
    run = peer.run
    if isinstance(run, UnsignedRun):
        say("checking the run and making its first weights ...", file=sys.stderr)
        signed = await prepare_run(
            run.spec,
            file.owner,
            directory,
            file.path.absolute().parent,
            on_checked=partial(_show, run.spec, hardware, time_row, more_rows or {}),
            forkserver=forkserver,
            num_members=num_members,
            hardware=hardware,
            on_shortened=partial(_keep_length, file.path),
            membership_id=run.membership_id,
            on_base=on_base,
            preloader=peer.preloader,
        )
        with logging_store_errors():
            await asyncio.to_thread(note_given_keys, file.draft, directory)
    else:
        signed = run
    if signed.spec.task_code:
        digest = signed.spec.code_digest
        say(f"members agree to the run's code with: join --allow-code {digest}", file=sys.stderr)
    files = await asyncio.to_thread(served_files, signed.spec, directory)
    return replace(peer, run=signed, files=files)


def serve(
    options: BootstrapPeerOptions, prepare: Prepare, companion: Companion | None = None
) -> None:
    """Runs the bootstrap peer until it is stopped, or until `companion` returns.

    `train` passes a companion that exports the model.
    """
    from p2pdiloco_daemon.owner.bootstrap_peer.app import run_bootstrap_peer

    configure_logging()
    # A peer that another program has started, such as the demo, must not become the default run of
    # the owner's commands.
    if options.flags.supervisor_fd is None:
        remember_bootstrap_peer(options.directory)
    # A line for each merge would scroll the invite away. The status page has them.
    logging.getLogger("p2pdiloco_daemon.training.shell.node_shell").setLevel(logging.WARNING)
    # A collection that walks torch's objects would stop the loop for half a second.
    freeze_objects()
    asyncio.run(run_bootstrap_peer(options, prepare, companion))


def _directory_of(file: SpecFile, named: Path | None) -> Path:
    """Returns the directory in which `bootstrap` serves the file's run.

    The usual directory is that of `--dir`, or else the run's default one. Beside it there may be
    numbered ones, in which `train` has started a new run after each change of the draft. This takes
    the directory whose run matches the draft, and otherwise the usual one, where `opened_run`
    refuses a draft that contradicts the signed run. It never starts a numbered directory, because
    the service also runs this command, unattended.
    """
    unnumbered = named or bootstrap_peer_directory(file.draft.name, file.owner.public_key)
    directory, differences = directory_for(file.draft, file.owner, unnumbered)
    return unnumbered if differences else directory


def _require_valid_addresses(options: BootstrapOptions) -> None:
    """Raises UserError if an announced address or a relay is malformed.

    The values are parsed here only for their errors, and again where they are used.
    """
    announced_addresses(options.announce)
    _tickets(options.relay)
    named_relays(options.meet_at)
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


def _settle_relays(options: BootstrapOptions, files: OwnerFiles) -> RelayChoice:
    """Chooses the relays at which the run's tunnels meet, and saves them for the invites."""
    choice = choose_relays(
        options.meet_at,
        listen_host=options.listen,
        upnp=not options.no_upnp,
        has_tickets=bool(options.relay),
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


def _show(
    draft: RunSpec,
    hardware: Hardware,
    time_row: Callable[[Report], str] | None,
    more_rows: Mapping[str, str],
    report: AnyReport,
) -> None:
    """Prints the report of the preflight check, or only its summary if the output is brief."""
    if not isinstance(report, Report):  # A script's run has neither data nor a summary.
        say("\n".join([*report.lines(), ""]), file=sys.stderr)
        return
    lines = report.lines(mark=private)
    rows = summary_rows(report, draft, trains_here=hardware.node is not None)
    if time_row:
        rows["time"] = time_row(report)
        lines.append(rows["time"])
    rows |= more_rows
    lines += (f"{label}: {text}" for label, text in more_rows.items())
    brief = [f"{styled(label.ljust(8), 'bold')} {text}" for label, text in rows.items()]
    brief += map(warning_line, summary_warnings(report))
    say("\n".join([*lines, ""]), brief="\n".join(brief), file=sys.stderr)


def _tell_of_change(draft: RunSpec, file: Path, directory: Path) -> None:
    """Says so if a run that is resumed by its file alone was built from other inputs."""
    change = changed_input(draft, file.absolute().parent, directory, asks_hub=False)
    if change:
        say(
            f"{change} since the run was signed, but {file} alone always resumes that run; for a "
            "new run, copy that file and give the copy to `p2pdiloco train`",
            file=sys.stderr,
        )


def _prepare_peer(
    options: BootstrapOptions, owner: Identity, run: SignedSpec | UnsignedRun
) -> BootstrapPeerOptions:
    """Saves the choice of relays in the directory, and returns the bootstrap peer's options."""
    directory = options.directory
    limits = load_kept(directory)
    record = record_at_start(limits.record, options.limits, this_machine())
    limits.is_record_saved = record == limits.record
    limits.record = record
    # Imported late, because hivemind takes seconds and mistakes should be reported at once.
    import_lasting(PEER_MODULE)
    from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions

    return BootstrapPeerOptions(
        flags=options,
        run=run,
        owner=owner,
        say=say,
        announced=announced_addresses(options.announce),
        relays=_tickets(options.relay),
        meeting=_settle_relays(options, OwnerFiles(directory, run)),
        status_ports=(PAGE_PORT, 0) if options.status_port is None else (options.status_port,),
        limits=limits,
        outlasts=options.outlast and options.supervisor_fd is not None,
    )


def _free_port(host: str, port: int, directory: Path) -> int:
    """Returns `port` if it is free, or else the next free one.

    Once others have joined the run, a taken port raises UserError instead, because they know the
    bootstrap peer by that port.
    """
    known = read_members(directory)
    members = known.members if known else ()
    have_others_joined = any(m.is_member and m.invite_name != OWNER_NAME for m in members)
    if not have_others_joined:
        for other in range(port, min(port + PORTS_TRIED, PORT_MAX + 1)):
            with suppress(OSError):
                probe_port(host, other)
                if other != port:
                    earlier = "; earlier invites to it no longer work" if known else ""
                    print(
                        f"port {port} is taken, so this run takes {other}{earlier}", file=sys.stderr
                    )
                return other
    try:
        require_free(host, port, "--port")
    except UserError as error:
        raise UserError(f"{error} (members then need a new invite)" if known else error) from error
    return port
