"""Reads the models that a peer's directory holds, while the peer may be running.

Each fragment is stored as a snapshot and the merges since then. Those merges are replayed to get
the fragment's anchor, which is checked against the signed merge records. In place of the newest
anchors, a reader may get an average of recent ones, the bootstrap peer's best model, a kept state
or the run's result.

These functions block for a long time, so they must not run on the daemon's event loop.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from p2pdiloco.errors import P2PDilocoError, StoreError, UserError
from p2pdiloco.optim.averaging import Average, Position
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.fragments import Fragment, fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.replica import Replica, replica_of
from p2pdiloco.protocol.signed.lineage import Record, unpack_record
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import (
    EvaluatedModel,
    Scale,
    read_best,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import kept_folder
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import read_history
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.storage.average_files import AverageFiles, with_newest
from p2pdiloco_daemon.storage.genesis_states import base_anchors
from p2pdiloco_daemon.storage.kept_states import KeptState, KeptStates
from p2pdiloco_daemon.storage.local_runs import LocalPeer, LocalRun
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE, open_directory
from p2pdiloco_daemon.storage.ownership import refuse_relay
from p2pdiloco_daemon.storage.scratch import Scratch
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.storage.succession import earlier_folders, run_files_of
from p2pdiloco_daemon.training.run_result import Result, read_weights, saved_result
from p2pdiloco_daemon.upgrade.old_log import OldLog
from p2pdiloco_daemon.upgrade.old_spec import read_old_spec
from p2pdiloco_daemon.upgrade.run_files import in_todays_form
from p2pdiloco_daemon.workflows.export.freshness import is_beaten, signed_spec_of

NOT_EVALUATED = "not measured"


@dataclass(frozen=True, slots=True)
class Exported:
    """Describes the model that an export has written."""

    versions: tuple[int, ...]
    """The version of each fragment."""
    evaluated: EvaluatedModel | None = None
    """The bootstrap peer's evaluation, if its best model was exported."""
    is_state_dict: bool = False
    """Whether only a member's script can build the model."""
    averages: tuple[Average, ...] = ()
    """Each fragment's average of recent models, if that is what was written."""
    tokens: int | None = None
    """The tokens merged into every fragment. It is None in gossip, which has no merge records."""
    warnings: tuple[str, ...] = ()
    held_out: str = NOT_EVALUATED
    """The held-out loss in words, or the reason why there is none."""
    scale: Scale = field(default_factory=Scale)
    """What the run is measured by, such as a loss or a reward, and how to word it."""
    digests: tuple[str, ...] = ()
    """Each fragment's state digest, unless an average was written."""
    result: Result | None = None
    """The run's result, if its weights were written."""

    @property
    def num_merges(self) -> int:
        return self.result.num_merges if self.result else sum(self.versions)


@contextmanager
def run_in(directory: Path) -> Iterator[tuple[RunSpec, RunFiles]]:
    """Yields the spec and the files of the run in the directory of a node or a bootstrap peer."""
    refuse_relay(directory)
    old = read_old_spec(directory)
    if old:
        with in_todays_form(old, run_files_of(directory)) as run:
            yield run
        return
    of_bootstrap_peer = None if (directory / JOIN_FILE).exists() else read_signed_spec(directory)
    signed = of_bootstrap_peer or open_directory(directory, None).spec()
    if signed is None:
        raise UserError(f"{directory} has not received its run yet; let it join first")
    yield signed.spec, run_files_of(directory)


def result_of(spec: RunSpec, source: LocalPeer, run: LocalRun) -> list[Vector]:
    """Returns the values that a plain `export` writes from this peer."""
    if is_beaten(source, run):
        return best_model(spec, source.directory)[1]
    signed = signed_spec_of(source) if source.is_node else None
    result = saved_result(source.directory, signed) if signed else None
    if result:
        return result_model(spec, source.directory, result)[1]
    return current_model(spec, source.directory)[1]


def current_model(
    spec: RunSpec, node_directory: Path, *, newest: bool = False
) -> tuple[Exported, list[Vector]]:
    """Returns the description and the values of the model that a plain export writes.

    That is the stored average with the newest state added. With `newest`, or if the directory has
    no average, it is the newest anchors.
    """
    versions = []
    digests = []
    tokens = []
    averaged = []
    has_average = False
    scratch = Scratch(None)
    files = AverageFiles(node_directory, scratch)
    with _reading_newest(spec, node_directory) as read_newest:
        for fragment in fragments_of(spec):
            # The average is read first, or a running node could advance it beyond the state.
            before = None if newest else files.read(fragment.index)
            position, anchor = read_newest(fragment)
            has_average |= before is not None
            versions.append(position.version)
            digests.append(position.digest)
            tokens.append(position.records[-1].tokens_total if position.records else 0)
            averaged.append(with_newest(before, position, anchor, scratch))
    averages = tuple(each.average for each in averaged) if has_average else ()
    exported = Exported(
        versions=tuple(versions),
        is_state_dict=bool(spec.model.module),
        averages=averages,
        tokens=None if spec.sync.gossips else spec.initial_tokens + min(tokens),
    )
    # Without an average of several samples, the values are exactly the newest states.
    if all(each.num_samples == 1 for each in averages):
        exported = replace(exported, digests=tuple(digests))
    return exported, [each.values for each in averaged]


def best_model(spec: RunSpec, node_directory: Path) -> tuple[Exported, list[Vector]]:
    """Returns the description and the values of the bootstrap peer's best model."""
    sizes = [fragment.size for fragment in fragments_of(spec)]
    evaluation, anchors = read_best(node_directory, sizes)
    evaluation = read_history(node_directory).fullest_score(evaluation)
    return Exported(evaluation.versions, evaluation, tokens=evaluation.tokens), anchors


def result_model(spec: RunSpec, directory: Path, result: Result) -> tuple[Exported, list[Vector]]:
    """Returns the description and the values of the model that the owner has chosen."""
    if result.weights:
        exported = Exported(versions=(), is_state_dict=bool(spec.model.module))
        anchors = read_weights(directory, result.weights)
    else:
        exported, anchors = current_model(spec, directory, newest=True)
    return replace(exported, tokens=result.tokens, result=result), anchors


def kept_model(spec: RunSpec, directory: Path, version: int) -> tuple[Exported, list[Vector]]:
    """Returns the description and the values of a state that the bootstrap peer has kept."""
    folder, kept = _find_kept(directory, version)
    exported = Exported(
        versions=tuple(target.version for target in kept.targets),
        is_state_dict=bool(spec.model.module),
        tokens=kept.tokens,
        digests=kept.digests,
    )
    old = OldLog.open(folder)
    if old:
        return exported, [old.kept(kept, fragment) for fragment in fragments_of(spec)]
    return exported, KeptStates(kept_folder(folder), Scratch(None)).anchors(kept)


def base_model(spec: RunSpec, directory: Path) -> list[Vector]:
    old = OldLog.open(directory)
    return list(map(old.initial, fragments_of(spec))) if old else base_anchors(directory, spec)


def newest_states(
    spec: RunSpec, fragments: Sequence[Fragment], node_directory: Path
) -> list[FragmentState]:
    """Returns each fragment's stored snapshot with the later merges applied."""
    replica = replica_of(spec, tuple(fragments))
    with Store(node_directory, len(fragments), read_only=True) as store:
        return [_newest_state(replica, store, fragment.index)[0] for fragment in fragments]


@contextmanager
def _reading_newest(
    spec: RunSpec, directory: Path
) -> Iterator[Callable[[Fragment], tuple[Position, Vector]]]:
    """Yields a function that returns a fragment's newest anchor, and where that stands."""
    old = OldLog.open(directory)
    if old:
        yield old.newest
        return
    replica = replica_of(spec, fragments_of(spec))
    with Store(directory, spec.sync.num_fragments, read_only=True) as store:

        def read_newest(fragment: Fragment) -> tuple[Position, Vector]:
            state, records = _newest_state(replica, store, fragment.index)
            return Position(state.version, state.digest, _lineage(records)), state.anchor

        yield read_newest


def _find_kept(directory: Path, version: int) -> tuple[Path, KeptState]:
    """Returns the run's kept state of this version, or else an earlier run's, with its folder."""
    for folder in (directory, *reversed(earlier_folders(directory))):
        for kept in KeptStates(kept_folder(folder), Scratch(None)).listed():
            if kept.version == version:
                return folder, kept
    raise UserError(
        f"version {version} is not kept in {directory}; on the owner's machine, "
        "`p2pdiloco rollback` lists the versions that the bootstrap peer has kept"
    )


def _lineage(packed: Sequence[bytes]) -> list[Record]:
    """Returns the chain of records that leads to the last one, oldest first.

    Records before that chain may belong to an abandoned lineage.
    """
    records: list[Record] = []
    for record in map(unpack_record, reversed(packed)):
        if records and records[-1].parent != record.digest:
            break
        records.append(record)
    return records[::-1]


def _newest_state(
    replica: Replica, store: Store, fragment: int
) -> tuple[FragmentState, list[bytes]]:
    """Returns a fragment's newest state, and the packed records up to it."""
    # Try twice, because a running node may replace files while they are being read.
    with suppress(UserError, StoreError):
        return _replayed(replica, store, fragment)
    return _replayed(replica, store, fragment)


def _replayed(replica: Replica, store: Store, fragment: int) -> tuple[FragmentState, list[bytes]]:
    """Loads a fragment's snapshot and applies the stored merges, checking each state's digest."""
    stored = store.load(fragment)
    if stored is None:
        raise UserError(
            f"the node has not received fragment {fragment} of the model yet; let it run until its "
            "page says that it trains"
        )
    state = stored.state
    replica.put(state)
    for merge in stored.merges:
        try:
            record = unpack_record(merge.record)
            state = replica.follow(record, merge.payload)
        except P2PDilocoError as error:
            raise StoreError(
                f"merge {merge.version} of fragment {fragment} on disk is damaged: {error}; "
                "start the node, which fetches it again"
            ) from error
        if state.digest != record.state_digest:
            raise StoreError(
                f"merge {merge.version} of fragment {fragment} on disk gives {state.digest[:8]}, "
                f"expected {record.state_digest[:8]}; start the node, which fetches it again"
            )
        replica.put(state)
    packed = (*stored.earlier, stored.record, *(merge.record for merge in stored.merges))
    return state, [each for each in packed if each]
