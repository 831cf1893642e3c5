"""Signs the successor of an earlier release's run, in the directory of its bootstrap peer.

The successor is the next run of the same members. It has today's rules and recipe, the earlier
run's files, and the newest model as its version 0, which is its `Origin`. Its progress, the owner's
orders, the evaluations and the members' credits go on. The outer momentum, the error buffers and
the optimizers' states do not.

The successor's files are first written to a staging folder (`staged`), which `_enter` then puts in
place. A model's `Standing` says how far it is trained, and decides which model is the newest. All
calls block.
"""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.optim.averaging import Average, Position
from p2pdiloco.optim.fragments import Fragment, fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.vector_pieces import check_finite
from p2pdiloco.protocol.signed.orders import (
    Amendment,
    Order,
    OrderLog,
    Rollback,
    Roster,
    targets_of,
)
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.genesis import Predecessor
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import kept_folder
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles, lock_after_commands
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec, sign_spec
from p2pdiloco_daemon.owner.run_file import changes_to
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.storage.average_files import AverageFiles, Label, digest_of, with_newest
from p2pdiloco_daemon.storage.files import write_whole
from p2pdiloco_daemon.storage.genesis_states import genesis_state, write_base, write_genesis
from p2pdiloco_daemon.storage.kept_states import KeptState, KeptStates
from p2pdiloco_daemon.storage.layout import SPEC_FILE
from p2pdiloco_daemon.storage.order_file import ORDERS_FILE, write_orders
from p2pdiloco_daemon.storage.scratch import Scratch
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.storage.succession import enter_staged_run, has_staged_run, staging
from p2pdiloco_daemon.system.terminal import say, warn
from p2pdiloco_daemon.upgrade.labels import Relabelling
from p2pdiloco_daemon.upgrade.local_files import record_inputs, upgrade_local_files
from p2pdiloco_daemon.upgrade.old_log import OldLog, Standing
from p2pdiloco_daemon.upgrade.old_spec import OldSpec, read_old_spec, todays_form
from p2pdiloco_daemon.upgrade.second_peer import SecondPeer, retire_second_peer

_TUNED_TABLES = ("inner", "outer", "sync", "security")
"""The tables that a successor takes from the run file and today's recipe. The others describe the
model and the data, and stay as they were signed."""


def continue_run(
    file: Path, draft: RunSpec, owner: Identity, directory: Path, members_model: Path | None
) -> None:
    """Replaces a run of an earlier release by its successor. Any other run stays as it is.

    `members_model` is the value of `--continue-from`. Raises a P2PDilocoError, and then leaves the
    earlier run in place, if the draft is of another run or the disk fails.
    """
    if read_old_spec(directory) or has_staged_run(directory) or members_model:
        _sign_successor(file, draft, owner, directory, members_model)
    retire_second_peer(directory)  # Every start does this, in case a crash has prevented it.


@dataclass(frozen=True, slots=True)
class Origin:
    """A model in an old directory: its newest, or else a `kept` one."""

    log: OldLog
    standing: Standing
    kept: KeptState | None = None
    is_sent: bool = False
    """Whether the directory is a member's copy, which can be made again if it is damaged."""

    def anchor(self, fragment: Fragment) -> tuple[Position | None, Vector]:
        """Returns a fragment's weights, with their position unless they are the initial ones."""
        if self.kept:
            version = self.kept.targets[fragment.index].version
            position = Position(version, self.kept.digests[fragment.index])
            return position, self.log.kept(self.kept, fragment)
        if self.log.has_model:
            return self.log.newest(fragment)
        return None, self.log.initial(fragment)

    def standing_at(self, positions: Sequence[Position]) -> Standing:
        """Returns the standing of the model that was read, which damaged files may have cut short.

        Raises UserError if that has happened to a member's copy.
        """
        num_merges = sum(position.version for position in positions)
        if num_merges == self.standing.num_merges:
            return self.standing
        if self.is_sent:
            raise UserError(f"--continue-from: {self.log.directory} is damaged; copy it again")
        tokens = self.standing.tokens  # Gossip counts them apart from its states.
        if not self.log.signed.spec.sync.gossips:
            tokens = min(each.records[-1].tokens_total if each.records else 0 for each in positions)
        return Standing(self.standing.epoch, tokens, num_merges)


def _sign_successor(
    file: Path, draft: RunSpec, owner: Identity, directory: Path, members_model: Path | None
) -> None:
    if not (directory / SPEC_FILE).exists():
        raise UserError(f"--continue-from needs a run that has started, and {directory} has none")
    with lock_after_commands(directory):
        _enter(directory)  # A crash may have interrupted the last change.
        signed = read_signed_spec(directory)
        assert signed
        if not (isinstance(signed, OldSpec) or members_model):
            return
        _require_same_run(draft, owner, directory)
        orders = OwnerFiles(directory, signed).orders()
        second = SecondPeer.find(directory, signed)
        origin = _origin(directory, signed, orders, members_model, second)
        if origin is None:
            say(f"the run has gone on from {members_model} already", file=sys.stderr)
            return
        with staging(directory) as staged:
            if isinstance(signed, OldSpec):
                upgrade_local_files(directory)
                record_inputs(draft, file.absolute().parent, directory)
                spec, base_digests = _upgraded(OldLog(directory, signed), draft, staged)
                second.stage(staged)
            else:
                assert signed.spec.predecessor
                spec, base_digests = signed.spec, signed.spec.predecessor.base_digests
            spec, earlier_digests = _with_genesis(spec, signed, origin, base_digests, staged)
            successor = sign_spec(spec, owner)
            write_orders(staged / ORDERS_FILE, _signed_again(orders, successor, owner, second))
            relabelling = Relabelling(spec, orders.epoch, earlier_digests)
            relabelling.write(directory, second.members(), staged)
            write_whole(staged / SPEC_FILE, successor.pack(), ())
        _enter(directory)
    if not origin.log.has_model:
        warn(
            "this peer has kept no merged model, so the run begins untrained. A member who has one "
            "is named here when she joins, and --continue-from goes on from hers"
        )


def _enter(directory: Path) -> None:
    """Changes to a successor that has been staged, if there is one, and says so."""
    before = enter_staged_run(directory)
    signed = read_signed_spec(directory)
    if before and signed:
        progress = plural(signed.spec.initial_tokens, signed.spec.traits.unit)
        say(
            f"the run is upgraded, and goes on from a model of {progress}; its members need this "
            f"release too, and its earlier state stays in {before}",
            file=sys.stderr,
        )


def _require_same_run(draft: RunSpec, owner: Identity, directory: Path) -> None:
    changes = changes_to(draft, owner, directory)
    if changes:
        raise UserError(
            f"{directory} holds a run that the file no longer describes; undo the change, or start "
            "a new run with `p2pdiloco train`, or with another --dir:\n  " + "\n  ".join(changes)
        )


def _origin(
    directory: Path,
    signed: SignedSpec,
    orders: OrderLog,
    members_model: Path | None,
    second: SecondPeer,
) -> Origin | None:
    """Returns the model to go on from, or None if the run has gone on from that one already.

    That is the owner's own, unless `members_model` names a member's, which must not be behind it.
    """
    if isinstance(signed, OldSpec):
        nodes_log = OldLog.open(second.directory) if second.directory else None
        own = _owners_origin(OldLog(directory, signed), nodes_log, orders)
        if members_model is None:
            return own
        owners_standing = own.standing
    else:
        predecessor = signed.spec.predecessor
        owners_standing = Standing.of(predecessor) if predecessor else Standing()
    assert members_model
    origin = _members_origin(members_model, signed)
    if origin.standing < owners_standing:
        raise UserError(
            f"--continue-from: the model in {members_model} is behind the one from which the run "
            "goes on, or from before your last rollback; leave out the option"
        )
    return None if _is_genesis_of(signed, origin) else origin


def _is_genesis_of(signed: SignedSpec, origin: Origin) -> bool:
    spec = signed.spec
    if not (spec.genesis and spec.predecessor):
        return False
    states = (genesis_state(p.index, origin.anchor(p)[1], spec) for p in fragments_of(spec))
    return tuple(state.digest for state in states) == spec.genesis.state_digests


def _upgraded(old: OldLog, draft: RunSpec, staged: Path) -> tuple[RunSpec, tuple[str, ...]]:
    """Stages the base and the run files that today's runs have.

    Returns the successor's settings, and the digests of the base.
    """
    # Imported late, because transformers takes seconds, and every start passes this module.
    from p2pdiloco_daemon.upgrade.run_files import upgrade_run_files

    new_files = RunFiles.in_directory(staged).root
    new_files.mkdir()
    old_files = RunFiles.in_directory(old.directory).root
    stored = todays_form(
        upgrade_run_files(old.signed.values, old_files, new_files, for_training=True)
    )
    kept = {"num_fragments": stored.sync.num_fragments, "wait_for": stored.sync.wait_for}
    tuned = with_defaults(draft.model_copy(update={"sync": draft.sync.model_copy(update=kept)}))
    spec = stored.model_copy(update={name: getattr(tuned, name) for name in _TUNED_TABLES})
    digests = (write_base(staged, each.index, old.initial(each)) for each in fragments_of(spec))
    return spec, tuple(digests)


def _with_genesis(
    spec: RunSpec, replaced: SignedSpec, origin: Origin, base_digests: tuple[str, ...], staged: Path
) -> tuple[RunSpec, tuple[str, ...]]:
    """Stages the origin as version 0. Returns the successor, and the origin's earlier digests."""
    digests = []
    positions = []
    # The peer's log begins with it too, so that `export` and `status` need not wait for the peer.
    store = Store(staged, spec.sync.num_fragments, is_locked=True, has_scratch_files=False)
    for fragment in fragments_of(spec):
        position, anchor = origin.anchor(fragment)
        check_finite(anchor)
        digest = write_genesis(staged, fragment.index, anchor, spec)
        digests.append(digest)
        store.save_snapshot(genesis_state(fragment.index, anchor, spec), record=None)
        if position:
            positions.append(position)
            _stage_average(origin, fragment.index, position, anchor, digest, staged)
    predecessor = Predecessor(
        **origin.standing_at(positions)._asdict(),
        blocks_read=() if origin.kept else origin.log.blocks_read(),
        base_digests=base_digests,
    )
    assert spec.genesis
    genesis = {
        "state_digests": tuple(digests),
        "membership_id": replaced.membership_id,
        "generation": replaced.generation + 1,
        "continues": predecessor,
    }
    successor = spec.with_genesis(spec.genesis.model_copy(update=genesis))
    return successor, tuple(position.digest for position in positions)


def _stage_average(
    origin: Origin, fragment: int, position: Position, anchor: Vector, digest: str, staged: Path
) -> None:
    """Keeps the average of recent models, which an export writes until the successor has merged."""
    scratch = Scratch(None)
    before = AverageFiles(origin.log.directory, scratch).read(fragment)
    if before is None:
        return
    averaged = with_newest(before, position, anchor, scratch)
    average = Average(0, digest, 0, averaged.average.num_samples, averaged.average.weight)
    label = Label(average, origin.standing.tokens)
    AverageFiles(staged, scratch).write(
        fragment, label, averaged.values, digest_of(averaged.values)
    )


def _signed_again(
    orders: OrderLog, successor: SignedSpec, owner: Identity, second: SecondPeer
) -> Iterator[Order]:
    """Yields the orders that hold in the successor, under their numbers.

    Revocations are signed for the membership, and stay as they are. Rollbacks are dropped, since
    they have done their work. All others are signed anew for the successor, and an amendment then
    applies from its first merge.
    """
    for order in orders.orders:
        if order.is_revocation:
            yield order
        elif not isinstance(order.body, Rollback):
            if isinstance(order.body, Amendment):
                order = replace(order, body=replace(order.body, from_version=0))
            elif isinstance(order.body, Roster):
                order = replace(order, body=second.relabelled(order.body))
            yield replace(order, signature=owner.sign(order.bytes_to_sign(successor.run_id)))


def _owners_origin(own: OldLog, node: OldLog | None, orders: OrderLog) -> Origin:
    """Returns the newest model of the bootstrap peer and of the owner's own node.

    If the owner has ordered a rollback that neither has carried out, it is that order's target.
    """
    logs = (own, node) if node else (own,)
    newest = max((Origin(log, log.standing()) for log in logs), key=lambda each: each.standing)
    if newest.standing.epoch < orders.epoch:
        targets = targets_of(orders.rollback)
        for kept in KeptStates(kept_folder(own.directory), Scratch(None)).listed():
            if kept.targets == targets:
                num_merges = sum(target.version for target in targets)
                return Origin(own, Standing(orders.epoch, kept.tokens, num_merges), kept)
        warn("your last rollback is not carried out, because its state is not kept here any more")
    return newest


def _members_origin(folder: Path, signed: SignedSpec) -> Origin:
    """Returns the model that a member has sent. Raises UserError unless it is of this run."""
    log = OldLog.open(folder)
    if log is None:
        raise UserError(
            f"--continue-from: {folder} holds no run of an earlier release; give the folder "
            "`before` that the member's `join` has named"
        )
    if log.signed.run_id != signed.membership_id:
        raise UserError(f"--continue-from: {folder} holds another run, {log.signed.spec.name}")
    if not log.has_model:
        raise UserError(f"--continue-from: {folder} lacks a part of the model; copy all of it")
    return Origin(log, log.standing(), is_sent=True)
