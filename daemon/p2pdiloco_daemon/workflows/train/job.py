"""Does the owner's whole job for `train`, from writing the spec to exporting the model.

The work of `new` and `bootstrap` is done in this process, whose node also trains. One forkserver
starts the learner and the other children, so torch and transformers are imported only once.

A repeated command resumes, because each step finds what an earlier start has left.
"""

import asyncio
import os
import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from p2pdiloco.errors import UserError
from p2pdiloco.export.ollama_rules import require_valid_name
from p2pdiloco.limits.settings import Limits
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_bootstrap.membership.relay_urls import require_valid_variable
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.option_checks import (
    chosen_devices,
    compute_options,
    data_path,
    node_options,
    require_compatible_devices,
    require_precision,
    require_suitable,
)
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    OWNER_NAME,
    RELAY_INVITE,
    OwnerFiles,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.people import PLACEHOLDER_PREFIX, People
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.owner.preflight.launch import Hardware, OnBase, OwnNode, require_gguf
from p2pdiloco_daemon.owner.preflight.signing import with_unsigned_keys
from p2pdiloco_daemon.owner.run_file import directory_for, move_unsigned_run, owner_of
from p2pdiloco_daemon.owner.start import (
    PEER_MODULE,
    SpecFile,
    opened_run,
    serve,
    settled,
    signed_run,
)
from p2pdiloco_daemon.storage.join_options import remember_options
from p2pdiloco_daemon.storage.layout import LEARNER_OPTIONS_FILE
from p2pdiloco_daemon.storage.local_runs import run_of
from p2pdiloco_daemon.system.processes.forkserver import (
    COMMANDS,
    Forkserver,
    GetForkserver,
    forkserver_on_demand,
)
from p2pdiloco_daemon.system.sensors import this_machine
from p2pdiloco_daemon.system.terminal import say
from p2pdiloco_daemon.training.column_choice import has_keyboard
from p2pdiloco_daemon.training.compute_options import require_servable
from p2pdiloco_daemon.training.learner.supervision.preloader import Preloader
from p2pdiloco_daemon.training.rollout_backends import require_backend
from p2pdiloco_daemon.upgrade.old_spec import read_old_spec
from p2pdiloco_daemon.upgrade.run_file import current_keys
from p2pdiloco_daemon.upgrade.successor import continue_run
from p2pdiloco_daemon.workflows.export.freshness import saved_progress
from p2pdiloco_daemon.workflows.export.launch import Repository
from p2pdiloco_daemon.workflows.train.continuation import continued, who_gets_data
from p2pdiloco_daemon.workflows.train.export import FinalExport
from p2pdiloco_daemon.workflows.train.ollama import OllamaRequest
from p2pdiloco_daemon.workflows.train.options import TrainOptions
from p2pdiloco_daemon.workflows.train.spec import leaves_length_open, spec_file_for
from p2pdiloco_daemon.workflows.train.until import Until

if TYPE_CHECKING:
    from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions

INVITES_MAX = 16
"""The most invites that `train` prints, because more would scroll out of a terminal.

`p2pdiloco invite` makes any number of further ones.
"""


def run_train(options: TrainOptions) -> int:
    """Runs `train`, and returns the exit code of the export, or 130 if it was stopped before."""
    _require_own_names(options.invitees)
    if options.no_train and options.node.serve:
        raise UserError("--serve needs the learner that --no-train leaves out; choose one of them")
    require_valid_variable()  # This checks the environment variable that names the relays.
    if options.ollama is not None:
        require_valid_name(options.ollama)
    if options.repository:
        from p2pdiloco_daemon.workflows.export.push import require_account

        require_account(options.repository)
    if options.from_run is not None:
        options = continued(options, options.from_run)
    with forkserver_on_demand(PEER_MODULE, COMMANDS) as get_forkserver:
        return _train(options, get_forkserver)


def _train(options: TrainOptions, get_forkserver: GetForkserver) -> int:
    """Finds or writes the spec file, trains and exports the model, and returns the exit code."""
    path = spec_file_for(options, get_forkserver)
    draft = read_spec_file(path, current_keys)
    if draft.model.module:
        raise UserError(f"{path} is a script's run; `p2pdiloco.attach` trains it")
    if options.node.serve:
        require_servable(draft)
    owner = owner_of(path, draft, options.peer.dir)
    directory, changes = directory_for(draft, owner, options.peer.dir)
    if changes:
        say(
            f"{path} differs from the run that has started ({'; '.join(changes[:5])}), "
            "so this is a new run with new invites; the old one resumes with its file as it was"
        )
    if options.peer.dir is None:
        move_unsigned_run(directory, owner)
    if read_old_spec(directory):
        get_forkserver()  # It must be forked before the upgrade runs torch in this process.
    continue_run(path, draft, owner, directory, options.peer.continue_from)
    export = FinalExport(
        file=path,
        directory=directory,
        out=options.out,
        gguf=options.gguf,
        ollama=OllamaRequest.wanted(directory, options.ollama, options.gguf, options.peer.forget),
        repository=options.repository,
        get_forkserver=get_forkserver,
    )
    export.require_place()
    # A file that differs from a run that has started was edited, so its length is the owner's.
    chooses_length = leaves_length_open(path, options.draft) and not changes
    node = _own_node(options, chooses_length=chooses_length)
    with suppress(KeyboardInterrupt):
        if export.ollama:
            export.ollama.require_ollama()
        options = replace(options, peer=settled(_following(options.peer, directory)))
        _serve(options, SpecFile(path, draft, owner), node, export, get_forkserver)
    if export.exit_code is None:
        stopped = "stopped before the export"
        if export.unevaluated:
            stopped = f"stopped with the model in {export.unevaluated}, before its card has scores"
        say(f"{stopped}; type the same command again to resume", file=sys.stderr)
        return 130
    export.say_last_words()
    return export.exit_code


def _serve(
    options: TrainOptions,
    file: SpecFile,
    node: OwnNode | None,
    export: FinalExport,
    get_forkserver: GetForkserver,
) -> None:
    """Runs the owner's node, which checks and signs a new run while its first friends join.

    The `OwnPart` calls `export.write` when the run has ended.
    """
    num_awaited = options.peer.wait_for or file.draft.sync.wait_for
    num_own = 1 if node else 0
    num_friends = max(1, len(options.invitees), num_awaited - num_own)
    num_members = num_own + num_friends
    precision = compute_options(options.node).preferences.precision
    hardware = Hardware(device=_device_in(options.node), precision=precision, node=node)
    until = Until.wanted(
        export.directory, options.deadline, options.peer.forget, _num_exports(export)
    )
    time_row = partial(until.time_row, trains_here=node is not None) if until.deadline else None
    forkserver = get_forkserver()

    async def prepare(peer: BootstrapPeerOptions, on_base: OnBase | None) -> BootstrapPeerOptions:
        rows = options.summary_rows
        if rows:
            rows = {**rows, "sent to": who_gets_data(file.draft, peer.invitees)}
        peer = await signed_run(
            file, peer, on_base, forkserver, num_members, hardware, time_row, rows
        )
        time_limit = await asyncio.to_thread(until.settle, peer)
        await _require_exports(export, peer)
        if peer.learner:
            await asyncio.to_thread(_keep_learner, peer.learner, peer.signed.spec)
            if time_limit:
                until.warn_of_hours(peer.limits.record.limits.hours)
        end = peer.signed.spec.end
        if not (end.tokens or end.epochs or time_limit):
            say("the run has no end; `p2pdiloco finish` ends it, and the model is then exported")
        return replace(peer, time_limit=time_limit)

    with opened_run(file, options.peer) as peer:
        spec = peer.run.spec
        if peer.run.run_id:
            spec = with_unsigned_keys(spec, peer.directory)
        flags = _learner_flags(options, file.path, spec, peer.directory)
        learner = _learner(flags, spec, forkserver) if node else None
        # Imported late, because hivemind takes seconds and mistakes should be reported at once.
        from p2pdiloco_daemon.workflows.train.own_part import OwnPart

        part = OwnPart(export, stays=options.stay)
        generates_text = learner is not None and bool(learner.compute.worker(spec))
        only_shows_result = not options.stay and _has_finished(peer)
        # Invites are left out only if the run is finished and no program may be waiting for one.
        prints_invites = not (only_shows_result and sys.stdout.isatty())
        invitees = (
            _choose_invitees(options.invitees, peer.owner_files, num_own) if prints_invites else ()
        )
        peer = replace(
            peer,
            exports=True,
            only_shows_result=only_shows_result,
            learner=learner,
            must_train=options.must_train_here,
            serves_final_model=options.stay and generates_text,
            device=_device_in(flags),
            forkserver=forkserver,
            invitees=invitees,
        )
        serve(peer, prepare, part.run)


async def _require_exports(export: FinalExport, peer: BootstrapPeerOptions) -> None:
    """Raises UserError if the signed run's model could not be delivered as the options ask."""
    spec = peer.signed.spec
    if export.ollama:
        has_finished = await asyncio.to_thread(_has_finished, peer)
        export.gguf = await export.ollama.prepare(
            spec, export.place, peer.forkserver, has_finished=has_finished
        )
    elif export.gguf:
        await require_gguf(peer.directory, peer.forkserver)
    if export.repository:
        await asyncio.to_thread(_announce_push, export.repository, spec, peer.directory)


def _announce_push(repository: Repository, spec: RunSpec, directory: Path) -> None:
    from p2pdiloco_daemon.workflows.export.disclosure import what_an_export_reveals
    from p2pdiloco_daemon.workflows.export.push import require_repository

    place = require_repository(repository)
    say(f"--push will put into {place}: {what_an_export_reveals(spec, directory)}")


def _num_exports(export: FinalExport) -> int:
    """Returns how often the model is written: for itself, as GGUF, and into Ollama."""
    if export.ollama:
        return 3
    return 2 if export.gguf else 1


def _own_node(options: TrainOptions, *, chooses_length: bool) -> OwnNode | None:
    """Returns what the check must know of the owner's node, or None if there will be none."""
    if options.no_train:
        return None
    require_precision(options.node)
    limits = Limits().changed(options.node.limits, this_machine())
    return OwnNode(
        compute=compute_options(options.node),
        devices=options.node.devices,
        limit_bytes=limits.memory_bytes,
        num_threads=limits.threads,
        is_required=options.must_train_here,
        is_unattended=not has_keyboard(),
        chooses_length=chooses_length,
    )


def _following(peer: BootstrapOptions, directory: Path) -> BootstrapOptions:
    """Returns the options of a node that follows the merges, whatever `bootstrap` was told."""
    return replace(peer, dir=directory, forget=(*peer.forget, "no-follow"))


def _learner_flags(
    options: TrainOptions, file: Path, spec: RunSpec, directory: Path
) -> JoinOptions:
    """Returns the options that `join` would have for this learner, with those of the last start."""
    forget = ("all",) if "all" in options.peer.forget else ()
    flags = replace(options.node, dir=directory, limits={}, forget=forget)
    # `--device auto` only takes back a remembered device, so a remembered `--devices` still holds.
    if "device" in flags.given and flags.device == "auto":
        flags = replace(flags, given=flags.given - {"device"}, forget=(*forget, "device"))
    if spec.data.source == "own":
        base = file.absolute().parent
        data = tuple(str(base / os.path.expanduser(path)) for path in spec.data.paths)
        with suppress(UserError):  # If the files are gone, the node has its shards of them.
            flags = replace(flags, data=tuple(map(data_path, data)))
    return flags.recalled_from(LEARNER_OPTIONS_FILE)


def _learner(flags: JoinOptions, spec: RunSpec, forkserver: Forkserver | None) -> NodeOptions:
    """Chooses the devices. Raises UserError for options that the run, or its draft, refuses."""
    require_backend(flags.rollout_backend)
    require_compatible_devices(flags)
    learner = node_options(flags, forkserver, chosen_devices(flags))
    require_suitable(learner, spec)
    # Several ranks get no preloader, since they cannot be forked from a process that has computed.
    if learner.compute.more_devices:
        return learner
    return replace(learner, preloader=Preloader(learner.compute.device))


def _keep_learner(learner: NodeOptions, spec: RunSpec) -> None:
    """Remembers the learner's options, unless the signed run refuses them."""
    require_suitable(learner, spec)
    remember_options(learner.directory, learner.flags.to_saved(), LEARNER_OPTIONS_FILE)


def _device_in(join: JoinOptions) -> str:
    """Returns the device that `--device` names, or the first of `--devices`."""
    if join.devices is None:
        return join.device
    from p2pdiloco_daemon.training.learner.device import (
        first_device,  # imported late: torch takes seconds
    )

    return first_device(join.devices)


def _has_finished(peer: BootstrapPeerOptions) -> bool:
    """Returns whether the bootstrap peer has finished its run, which was not extended since."""
    if not peer.run.run_id:
        return False
    run = run_of(peer.directory)
    with suppress(UserError):  # The peer reports the damage in its directory when it starts.
        return saved_progress(run.peers[0], run).has_finished
    return False


def _require_own_names(names: Sequence[str]) -> None:
    """Raises UserError if `--invite` has too many names, or an empty, reserved or repeated one."""
    folded = [name.casefold() for name in names]
    for name, key in zip(names, folded, strict=True):
        if key in ("", OWNER_NAME, RELAY_INVITE) or folded.count(key) > 1:
            raise UserError(f"--invite {name!r}: that name is empty or taken; choose another")
    if len(names) > INVITES_MAX:
        raise UserError(f"--invite takes {INVITES_MAX} names; `p2pdiloco invite` makes more")


def _choose_invitees(given: Sequence[str], files: OwnerFiles, num_own: int) -> tuple[str, ...]:
    """Returns the names for which invites are printed.

    Names of the form friend-N are added until there is at least one, and enough for the members
    that the run waits for, beside the `num_own` nodes of the owner.
    """
    names = _named_invitees(given, files)
    num_wanted = min(INVITES_MAX, max(1, files.run.spec.sync.wait_for - num_own))
    num_missing = max(0, num_wanted - len(names))
    placeholders = [f"{PLACEHOLDER_PREFIX}{number}" for number in range(1, num_wanted + 1)]
    unused = [name for name in placeholders if name not in names]
    invitees = (*names, *unused[:num_missing])
    _tell_of_members(invitees, files)
    return invitees


def _named_invitees(given: Sequence[str], files: OwnerFiles) -> Sequence[str]:
    """Returns the `given` names, or else those of the last start.

    A new run takes the names of the owner's last run on the same data and model. Earlier invitees
    whom the `given` names leave out are withdrawn, so `join --follow` no longer gets them this run.
    """
    earlier = files.invitees()
    people = files.people()
    if people is None:
        return given or earlier
    membership_id = files.run.membership_id
    if given:
        if left_out := set(earlier).difference(given):
            people.withdraw(membership_id, left_out)
        return given
    if not (earlier or files.run.run_id):
        return _invitees_of_new_run(people, files.invited_run().subject)
    run = people.run(membership_id)
    withdrawn = {each.name for each in run.invites.values() if each.is_withdrawn} if run else ()
    return [name for name in earlier if name not in withdrawn]


def _invitees_of_new_run(people: People, subject: str) -> Sequence[str]:
    """Returns the people of the last try, or else says who must be named to get this run."""
    names = people.of_last_try(subject)
    if not names and (left_out := people.last_named()):
        say(
            f"this run is not offered to {', '.join(left_out)}, since they were not named for "
            f"this data and model; to include them, add `--invite {shlex.join(left_out)}`"
        )
    return names


def _tell_of_members(invitees: Sequence[str], files: OwnerFiles) -> None:
    """Says which of the invitees need not be sent their invites, and which must be."""
    people = files.people()
    if people is None:
        return
    run = files.invited_run()
    members = []
    for name in invitees:
        earlier = people.earlier_invites(run, name)
        if any(not invite.is_revoked for invite in earlier):
            members.append(name)
        elif earlier:
            say(f"{name} was revoked, and takes part again only if you send the new invite")
    if members:
        are = "is a member" if len(members) == 1 else "are members"
        say(
            f"{', '.join(members)} {are} already, and `p2pdiloco join --follow` takes this run by "
            "itself; the invites below are for a new machine or a script"
        )
