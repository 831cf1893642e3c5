"""Carries the owner's results over to a successor: scores, the best model, credits and the export.

Those results identify a model by its *label*: its fragments' versions and digests, and its epoch,
which is the number of the last rollback before it. In the successor, all earlier models count as
version 0, and the one from which it goes on has the digests of its initial weights (its genesis).
"""

import json
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.protocol.ledger import Ledger
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import (
    EvaluatedModel,
    best_path,
    read_best,
    write_best,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import HISTORY_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import (
    EvaluationHistory,
    read_history,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile, write_members
from p2pdiloco_daemon.owner.bootstrap_peer.members.tally import begin_tally
from p2pdiloco_daemon.storage.exports import EXPORTED_FILE
from p2pdiloco_daemon.storage.files import logging_store_errors, read_json, write_json, write_whole
from p2pdiloco_daemon.storage.layout import NODE_FILE

_START = (0, 0)
"""The epoch and the number of merges of a run's genesis."""


class _ExportNote(BaseModel, frozen=True, extra="allow"):
    """The note of `train`. Its other fields, such as the tokens, still tell models apart."""

    merges: tuple[int, int]


@dataclass(frozen=True, slots=True)
class Relabelling:
    """Gives earlier models the labels that they have in the successor `spec`."""

    spec: RunSpec
    epoch: int
    """The number of the owner's last rollback in the earlier run."""
    digests: tuple[str, ...]
    """The earlier digests of the model from which the successor goes on."""

    def write(self, directory: Path, members: MembersFile | None, staged: Path) -> None:
        """Writes the directory's results, relabelled, into the successor's staged files."""
        write_json(staged / HISTORY_FILE, self._scores(read_history(directory)))
        self._write_best(directory, staged)
        if members:
            self._write_members(members, staged)
        note = read_json(directory / EXPORTED_FILE, _ExportNote)
        if note:
            write_json(staged / EXPORTED_FILE, note.model_copy(update={"merges": _START}))

    def _model(self, evaluated: EvaluatedModel) -> EvaluatedModel:
        """Relabels a model. One from before the last rollback gets an epoch below 0."""
        assert self.spec.genesis
        is_continued = evaluated.digests == self.digests
        fields = {
            "versions": (0,) * len(evaluated.versions),
            "digests": self.spec.genesis.state_digests if is_continued else evaluated.digests,
            "epoch": evaluated.epoch - self.epoch,
        }
        return evaluated.model_copy(update=fields)

    def _scores(self, scores: EvaluationHistory) -> EvaluationHistory:
        """Relabels the evaluated models.

        `beaten` marks a last model that the best one is to replace. It stays set only if the
        successor goes on from that last model.
        """
        fields: dict[str, object] = {"beaten": None}
        if scores.newest:
            fields["newest"] = self._model(scores.newest)
            if scores.beaten and scores.newest.digests == self.digests:
                fields["beaten"] = _START
        if scores.earlier:
            model = self._model(scores.earlier.model)
            fields["earlier"] = scores.earlier.model_copy(update={"model": model})
        if scores.result:
            best = self._model(scores.result.best) if scores.result.best else None
            models = {"final": self._model(scores.result.final), "best": best}
            fields["result"] = scores.result.model_copy(update=models)
        return scores.model_copy(update=fields)

    def _write_best(self, directory: Path, staged: Path) -> None:
        best = None
        if best_path(directory).exists():
            with logging_store_errors():  # A damaged best model must not hold up the run.
                best = read_best(directory, [each.size for each in fragments_of(self.spec)])
        if best:
            evaluated, anchors = best
            write_best(staged, self._model(evaluated), anchors)

    def _write_members(self, known: MembersFile, staged: Path) -> None:
        """Keeps each member's credit. A run stays finished only if it keeps its model."""
        num_fragments = self.spec.sync.num_fragments
        credits = {each.peer: each.tokens_merged * num_fragments for each in known.members}
        begin_tally(staged, credits)
        tokens = self.spec.initial_tokens
        fields: dict[str, object] = {"tokens_merged": tokens, "versions": (0,) * num_fragments}
        if known.tokens_merged != tokens:
            fields |= {"is_ending": False, "is_finished": False, "is_confirmed": False}
        elif known.is_confirmed:
            self._write_confirmation(staged)
        write_members(staged, known.model_copy(update=fields))

    def _write_confirmation(self, staged: Path) -> None:
        """Writes a saved state of the core in which the initial weights are the confirmed final
        model, so that the finished run waits for no member."""
        assert self.spec.genesis
        digests = self.spec.genesis.state_digests
        core = {
            "ledger": Ledger(len(digests)).save(),
            "installed": [None] * len(digests),
            "agreed": digests,
            "confirmed": digests,
        }
        write_whole(staged / NODE_FILE, json.dumps({"core": core}).encode(), ())
