"""Keeps the chain of directories of `join --follow`, one for each run. All calls block.

It prepares the directory of the next run, frees what a finished one needs only for training, and
says whom the machine follows.

What belongs to the machine goes along to the next run: its limits, its traffic count, its name, and
its options for devices and the network. What the user gave for one run does not: own data, and
consent to code or to being named in the model card.
"""

from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, NamedTuple

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.limits.record import (
    ControlState,
    Record,
    load_record,
    save_record,
    save_usage,
)
from p2pdiloco_daemon.member.following.offers import OfferedRun
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.storage.admission import open_gate
from p2pdiloco_daemon.storage.directories import node_directory, remember_last_node
from p2pdiloco_daemon.storage.files import (
    disk_access,
    lock_directory,
    logging_store_errors,
    write_whole,
)
from p2pdiloco_daemon.storage.followed_runs import FOLLOW_FILE, FollowedRuns
from p2pdiloco_daemon.storage.join_options import remember_options
from p2pdiloco_daemon.storage.layout import INNER_CHECKPOINT_FILE, is_undelivered
from p2pdiloco_daemon.storage.local_runs import LocalPeer
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.order_file import load_revocations
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.training.run_result import saved_result

RUNS_NAMED = 10
"""The most finished runs that the page names."""


class NextNode(NamedTuple):
    """The node that a waiting process hands over to."""

    membership_id: str
    options: JoinOptions
    lock: BinaryIO | None
    """The lock of its directory, or None if that is the waiting node's own."""

    def state_from(self, state: ControlState) -> ControlState:
        """Returns the waiting node's state without what it has learnt about earlier runs."""
        notes = {key: note for key, note in state.set_aside.items() if key != self.membership_id}
        return replace(
            state,
            record=_unended(state.record),
            is_record_saved=False,
            is_usage_saved=False,
            use_min_memory=False,
            failed_start=None,
            set_aside=notes,
        )


def prepare_next_node(run: OfferedRun, options: JoinOptions, state: ControlState) -> NextNode:
    """Joins the run in its directory, as `join INVITE` would. Raises UserError or StoreError."""
    own = options.directory.absolute()
    directory = run.directory
    if directory == own:
        open_directory(own, run.invite)  # The owner's addresses may have changed.
        return NextNode(run.membership_id, options, None)
    options = options.for_next_run(directory)
    with ExitStack() as stack:
        lock = stack.enter_context(lock_directory(directory))
        node_dir = open_directory(directory, run.invite)
        orders = load_revocations(directory, node_dir.membership_id, node_dir.owner)
        open_gate(node_dir, Identity.load_or_create(node_dir.identity_path), run.invite, orders)
        save_record(directory, _unended(state.record))
        save_usage(directory, state.usage)
        remember_options(directory, options.to_saved())
        if directory == node_directory(run.membership_id):
            remember_last_node(directory)
        _link(own, directory)
        stack.pop_all()
    return NextNode(run.membership_id, options, lock)


def write_followed(directory: Path, followed: FollowedRuns) -> None:
    write_whole(directory / FOLLOW_FILE, followed.encoded(), ())


def drop_leftovers(directory: Path) -> None:
    """Deletes the optimizer's state and the log's past, once the node has the run's result.

    The caller must have locked the directory. This blocks.
    """
    signed = open_directory(directory, None).spec()
    if signed is None or is_undelivered(directory) or not saved_result(directory, signed):
        return
    num_fragments = signed.spec.sync.num_fragments
    with logging_store_errors():
        with disk_access(directory):
            (directory / INNER_CHECKPOINT_FILE).unlink(missing_ok=True)
        with Store(directory, num_fragments, is_locked=True, has_scratch_files=False) as store:
            for fragment in range(num_fragments):
                store.drop_past(fragment)


def history_of(directory: Path, name: str | None) -> str:
    """Says whom this machine follows, and which of that owner's runs it has finished.

    This blocks.
    """
    paths = dict.fromkeys([*map(Path, FollowedRuns.read(directory).earlier), directory.absolute()])
    names = {path: LocalPeer.read(path).name for path in paths}
    finished = []
    for path, run_name in names.items():
        with suppress(UserError):  # The damage of an earlier node is not this one's concern.
            if run_name and load_record(path).ended == "finished":
                finished.append(run_name)
    first = next(filter(None, names.values()), None)
    who = f"the owner of the run {first}" if first else "the owner who has invited you"
    as_whom = f", as {name}" if name else ""
    words = f"This machine follows {who}{as_whom}."
    if finished:
        more = f" and {len(finished) - RUNS_NAMED} more" if len(finished) > RUNS_NAMED else ""
        newest_first = ", ".join(reversed(finished[-RUNS_NAMED:]))
        words += f" It has trained {newest_first}{more}."
    return words


def _link(own: Path, later: Path) -> None:
    """Links the two directories. The later one is written first, so that no loop can arise."""
    followed = FollowedRuns.read(own)
    earlier = tuple(dict.fromkeys([*followed.earlier, str(own)]))
    write_followed(later, replace(FollowedRuns.read(later), earlier=earlier, next=None))
    write_followed(own, replace(followed, next=str(later)))


def _unended(record: Record) -> Record:
    return replace(record, ended=None, standing=replace(record.standing, needed_bytes=0))
