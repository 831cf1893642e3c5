"""`p2pdiloco rollback`: takes the run back to a state that its bootstrap peer has kept."""

import shlex
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.protocol.signed.orders import Amendment, Rollback
from p2pdiloco_daemon.cli.owned_run import OwnedRun, OwnerOptions
from p2pdiloco_daemon.options.flags import Flag
from p2pdiloco_daemon.options.numbers import kept_version
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import Scale
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import kept_folder
from p2pdiloco_daemon.status.figures import UNITS
from p2pdiloco_daemon.storage.kept_states import KeptState, KeptStates, best_of
from p2pdiloco_daemon.storage.layout import is_in_use
from p2pdiloco_daemon.storage.local_runs import Purpose
from p2pdiloco_daemon.storage.save_request import SaveRequest
from p2pdiloco_daemon.storage.scratch import Scratch
from p2pdiloco_daemon.storage.succession import earlier_folders

_AMEND_FLAGS = {
    "inner_learning_rate": "--inner-lr",
    "muon_learning_rate": "--muon-lr",
    "outer_learning_rate": "--outer-lr",
    "end_tokens": "--end-tokens",
}
"""The flag of `p2pdiloco amend` that sets each field of an `Amendment`."""


@dataclass(frozen=True, kw_only=True)
class RollbackOptions(OwnerOptions):
    best: Annotated[
        bool, Flag("go back to the state with the best held-out loss or reward", one_of="state")
    ] = False
    to: Annotated[
        int | None,
        Flag(
            "go back to a state that `p2pdiloco rollback` lists",
            parse=kept_version,
            metavar="VERSION",
            one_of="state",
        ),
    ] = None


def run(options: RollbackOptions) -> int:
    """Takes the run back to a state that its bootstrap peer has kept.

    Every member drops what was learnt since, also one that returns later. Without --best or --to,
    it lists the kept states and changes nothing.

    Example: p2pdiloco rollback --best
    """
    only_lists = not options.best and options.to is None
    purpose = Purpose.READ if only_lists else Purpose.CHANGE
    owned = OwnedRun.open(options, purpose)
    if not owned.spec.security.robust:
        raise UserError(
            f"the run {owned.spec.name} cannot go back, because its merges are not "
            "robust; start a new run from the model of `p2pdiloco export --best`"
        )
    _ask_to_save(owned)
    disk = KeptStates(kept_folder(owned.files.directory), Scratch(None))
    states = disk.listed()
    if only_lists:
        print(_table(owned, states) if states else _none_kept(owned))
        _tell_of_earlier_runs(owned.files.directory)
        return 0
    _go_back(owned, disk, _choose(owned, states, options.to))
    return 0


def _ask_to_save(owned: OwnedRun) -> None:
    """Asks the bootstrap peer, if it is running, to save its best state, and waits."""
    request = SaveRequest(owned.files.directory)
    if request.is_possible:
        print("asking the bootstrap peer to save its best state ...", file=sys.stderr)
        if not request.ask():
            print("warning: it has not answered, and may hold a better one", file=sys.stderr)


def _tell_of_earlier_runs(directory: Path) -> None:
    """Names the states that were kept before the run went on under a new spec."""
    for folder in earlier_folders(directory):
        states = KeptStates(kept_folder(folder), Scratch(None)).listed()
        if states:
            versions = ", ".join(str(state.version) for state in states)
            command = shlex.join(["p2pdiloco", "export", "model", "--from", str(folder), "--kept"])
            print(f"versions kept before the update, for `{command} VERSION`: {versions}")


def _none_kept(owned: OwnedRun) -> str:
    return (
        f"the bootstrap peer of the run {owned.spec.name} has kept no state yet; it does so while "
        "it follows the merges, if its disk has room for four copies of the model"
    )


def _choose(owned: OwnedRun, states: Sequence[KeptState], version: int | None) -> KeptState:
    """Returns the kept state with this version, or the best state if `version` is None."""
    if not states:
        raise UserError(_none_kept(owned))
    if version is None:
        chosen = best_of(states)
        problem = f"no kept state has a held-out {_scale(owned).name}"
    else:
        chosen = next((state for state in states if state.version == version), None)
        problem = f"version {version} is not kept"
    if chosen is None:
        raise UserError(f"{problem}; name one of these with --to\n{_table(owned, states)}")
    return chosen


def _go_back(owned: OwnedRun, disk: KeptStates, kept: KeptState) -> None:
    """Verifies the kept state, signs and delivers the rollback to it, and explains what follows."""
    owner = owned.owner
    known = owned.members()
    if not (is_in_use(owned.files.directory) and known.versions):
        raise UserError(
            "the bootstrap peer is not running or does not follow the merges, and only it can give "
            "the members that state; start `p2pdiloco bootstrap` again, and repeat this command"
        )
    try:
        disk.verify(kept)
    except StoreError as error:
        raise UserError(
            f"version {kept.version} cannot be read, so choose another with --to: {error}"
        ) from error
    with owned.files.locked():
        if kept not in disk.listed():
            raise UserError(f"version {kept.version} has just been replaced; repeat this command")
        log = owned.files.orders()
        order = owned.files.issue(log, owner, Rollback(kept.targets))
    scale = _scale(owned)
    loss = "" if kept.loss is None else f", with a {scale.title} of {scale.of(kept.loss):.4f}"
    print(f"the run goes back to version {kept.version} of {_age(kept)}{loss}")
    print(f"it has merged {known.tokens_merged:,} tokens, and that state {kept.tokens:,}")
    if log.has_finish:
        print("it was ended by `finish`, so that state is its final model")
    elif known.is_finished:
        print("it trains on to its end; members that have exited must `join` again")
    else:
        harm = "reward from falling" if scale.is_reward else "loss from rising"
        print(f"to keep the {harm} again, `p2pdiloco amend` lowers the learning rates")
    if kept.before_order and not log.has_finish:
        print("amendments are not taken back: the run continues with the newest rates and end")
    owned.spread(order)
    print("keep the bootstrap peer running until the members have fetched that state")


def _scale(owned: OwnedRun) -> Scale:
    return Scale.of_run(owned.spec)


def _age(kept: KeptState) -> str:
    return UNITS["ago"](max(1, time.time() - kept.taken_at))


def _table(owned: OwnedRun, states: Sequence[KeptState]) -> str:
    """Formats the kept states, and marks the best one and those kept before an amendment."""
    best = best_of(states)
    scale = _scale(owned)
    amendments = _amendments(owned)
    rows = [("version", "taken", "tokens", scale.title)]
    notes = [""]
    for kept in reversed(states):
        marks = []
        if kept.before_order:
            marks.append(f"before `{amendments.get(kept.before_order, 'amend')}`")
        if kept.has_all_members:
            marks.append("before a member left")
        if kept is best:
            marks.append("best")
        notes.append(", ".join(marks))
        loss = "-" if kept.loss is None else f"{scale.of(kept.loss):.4f}"
        rows.append((str(kept.version), _age(kept), f"{kept.tokens:,}", loss))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ("  ".join(map(str.rjust, row, widths, strict=False)) for row in rows)
    return "\n".join(f"{line}  {note}".rstrip() for line, note in zip(lines, notes, strict=True))


def _amendments(owned: OwnedRun) -> dict[int, str]:
    """Returns an `amend` command line that shows what each amendment changed, by order number."""
    commands = {}
    before = Amendment()
    for order in owned.files.orders().orders:
        if isinstance(order.body, Amendment):
            commands[order.number] = _amend_command(before, order.body)
            before = order.body
    return commands


def _amend_command(before: Amendment, after: Amendment) -> str:
    """Returns the `amend` command line that leads from one amendment to the next."""
    words = ["amend"]
    for name, flag in _AMEND_FLAGS.items():
        value = getattr(after, name)
        if value not in (None, getattr(before, name)):
            words.append(f"{flag} {value}" if value else "--no-end")
    return " ".join(words)
