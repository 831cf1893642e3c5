"""Chooses which of a peer's models `export` writes.

A flag decides: `--newest` for the newest merged model, `--best` for the best by held-out loss or
reward, and `--kept` for a state that was kept for a rollback. Only the bootstrap peer has the last
two. Without a flag, the first of these that applies is written:

1. At a member: the run's result, which the owner has chosen and signed.
2. At the bootstrap peer: the best model, if the run has ended with a clearly worse one.
3. The average of recent merged models, if the peer keeps one.
4. The newest merged model.

`saved_models.py` reads the chosen model, and tells the last two apart.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import best_path
from p2pdiloco_daemon.storage.local_runs import LocalPeer, LocalRun
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE, SPEC_FILE
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.training.run_result import Result, saved_result
from p2pdiloco_daemon.workflows.export.freshness import is_beaten, signed_spec_of
from p2pdiloco_daemon.workflows.export.unchecked_work import solo_work_in


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelFlags:
    """The flags that name one of a peer's models. At most one of them is set."""

    best: bool = False
    newest: bool = False
    kept: int | None = None

    @property
    def words(self) -> list[str]:
        """The flag as the user would type it, or nothing for the default model."""
        if self.kept is not None:
            return [f"--kept={self.kept}"]
        if self.best:
            return ["--best"]
        return ["--newest"] if self.newest else []

    @property
    def need_bootstrap_peer(self) -> bool:
        return self.best or self.kept is not None


@dataclass(frozen=True, slots=True)
class ChosenModel:
    """A model in the directory of one of a run's peers."""

    run: LocalRun
    peer: LocalPeer
    flags: ModelFlags
    """The flags that name this model, which the user need not have given."""
    result: Result | None = None
    """The run's result, if that is the chosen model."""


def choose_model(run: LocalRun, peer: LocalPeer, flags: ModelFlags) -> ChosenModel:
    """Returns the model to export. Raises UserError if the peer cannot have the one asked for."""
    _require_model(peer.directory, flags.best)
    if flags.words:
        return ChosenModel(run, peer, flags)
    if peer.is_node:
        signed = signed_spec_of(peer)
        result = saved_result(peer.directory, signed) if signed else None
        return ChosenModel(run, peer, flags, result)
    if is_beaten(peer, run):
        return ChosenModel(run, peer, ModelFlags(best=True))
    return ChosenModel(run, peer, flags)


def check_solo_work(
    model: ChosenModel, device: str | None, tell: Callable[[str], None]
) -> str | None:
    """Checks the work that a member did alone, if no trial has, and returns any warning about it.

    The check may evaluate the model on `device`, unless that is None. Raises UserError if the work
    fails, unless the user has asked for the newest model.
    """
    flags = model.flags
    work = solo_work_in(model.peer, model.run, is_best=flags.best)
    if work is None or flags.kept is not None:
        return None
    if device and not (work.losses or model.peer.is_node or flags.best):
        from p2pdiloco_daemon.workflows.export.checkpoint import compare_with_base

        quiet_libraries()
        tell("checking the work that a member did alone ...")
        work = replace(work, losses=compare_with_base(model.peer.directory, device))
    if work.failure and not flags.newest:
        raise UserError(
            f"nothing is exported, because {work.failure}. --newest writes the run's last model "
            "all the same"
        )
    return work.failure or work.caveat


def _require_model(node: Path, best: bool) -> None:
    """Raises UserError if the directory `node` cannot have the model that is asked for."""
    if best and best_path(node).exists():
        return
    # Only a member's directory has this file, so the other branches concern a bootstrap peer.
    if (node / JOIN_FILE).exists():
        if best:
            raise UserError("only the bootstrap peer keeps a best model; give --from its --dir")
    elif not (node / SPEC_FILE).exists():
        raise UserError(
            f"{node} has not joined a run yet; --from takes the --dir of a `join` or `bootstrap`"
        )
    elif not (node / "fragments").exists():
        raise UserError(
            f"the bootstrap peer in {node} does not follow the merges; name a member with --from"
        )
    elif best:
        raise UserError(
            f"the bootstrap peer in {node} has evaluated no model yet; its status page says why. "
            "Leave out --best for the current model"
        )
