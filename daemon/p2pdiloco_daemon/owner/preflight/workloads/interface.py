"""The workload of the owner's preflight checks: what they do besides the model's test step."""

from pathlib import Path
from typing import Protocol

from transformers import PreTrainedModel, PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import Thinking, defaults_in
from p2pdiloco.data.records import DataReport
from p2pdiloco.spec import Manifest, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.training.code_facts import CodeFacts


class DraftInputs(Protocol):
    """The part of `preflight.inputs.Inputs` that a workload reads, and adds its findings to."""

    draft: RunSpec
    base: Path
    report: DataReport
    warnings: list[str]

    @property
    def tokenizer(self) -> PreTrainedTokenizerBase: ...


class WorkloadChecks:
    """The hooks through which a workload takes part in the preflight checks, in their order.

    Each hook raises UserError for a draft that cannot be trained.
    """

    has_examples = True
    """Whether learners train on a data set's examples. If not, the run has no shards, and an
    ordinary step says nothing about its memory needs."""
    generates = False
    """Whether every node generates with the model, so that `try_generating` is needed."""

    def write_files(self, files: RunFiles) -> None:
        """Writes the workload's own files among those of the run."""

    def template_system_message(self, given: str, tokenizer: PreTrainedTokenizerBase) -> str | None:
        """Returns the owner's system message if the chat template has to add it. The readers of
        data add it themselves."""
        return None

    def template_thinking(self, tokenizer: PreTrainedTokenizerBase) -> Thinking:
        """Returns the setting for thinking with which the run's chat template begins."""
        return defaults_in(tokenizer).thinking

    def complete_manifest(self, manifest: Manifest, model: PreTrainedModel) -> Manifest:
        """Returns the manifest, with the keys that only this workload needs."""
        return manifest

    def try_task(self, spec: RunSpec, files: RunFiles) -> CodeFacts | None:
        """Tests the built run without its model. Returns facts about its code, if it has any."""
        return None

    def try_generating(self, spec: RunSpec, model: PreTrainedModel, device: str) -> None:
        """Tests generation as a node with this device would run it.

        The model cannot train afterwards.
        """
