"""What the owner's checks do for a kind of run, beside building its model and taking a step."""

from pathlib import Path
from typing import Protocol

from transformers import PreTrainedModel, PreTrainedTokenizerBase

from p2pdiloco.data.records import DataReport
from p2pdiloco.spec import Manifest, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.workload.code_facts import CodeFacts


class DraftInputs(Protocol):
    """The part of `preflight.inputs.Inputs` that a workload reads, and adds its findings to."""

    draft: RunSpec
    base: Path
    report: DataReport
    warnings: list[str]

    @property
    def tokenizer(self) -> PreTrainedTokenizerBase: ...


class WorkloadChecks:
    """The steps of a check in which a workload can take part, in their order. Each raises UserError
    for a draft that cannot be trained."""

    has_examples = True
    """Whether learners step on a data set's examples. Otherwise the run has no shards, and the
    passes and logits of a usual step say nothing about its memory."""
    generates = False
    """Whether every node generates with the model, so that `try_generating` is needed."""

    def write_files(self, files: RunFiles) -> None:
        """Writes the workload's own files among those of the run."""

    def template_system_message(self, given: str, tokenizer: PreTrainedTokenizerBase) -> str | None:
        """Returns the owner's system message if the chat template has to add it. The readers of
        data add it themselves."""
        return None

    def complete_manifest(self, manifest: Manifest, model: PreTrainedModel) -> Manifest:
        """Returns the manifest with what only this workload signs."""
        return manifest

    def try_task(self, spec: RunSpec, files: RunFiles) -> CodeFacts | None:
        """Tries the built run without its model. Returns facts about its code, if it has any."""
        return None

    def try_generating(self, spec: RunSpec, model: PreTrainedModel, device: str) -> None:
        """Tries to generate as a node with this device would. The model is then unfit to train."""
