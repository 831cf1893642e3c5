"""The owner's checks of an RL run: its task, and whether nodes could generate with its model."""

import time

from transformers import PreTrainedModel, PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import Thinking
from p2pdiloco.data.paths import locate
from p2pdiloco.errors import UserError
from p2pdiloco.rollout.engine import Limits
from p2pdiloco.rollout.engines import explain_fallback, open_engine
from p2pdiloco.rollout.packed import num_positions
from p2pdiloco.rollout.prompting import end_tokens_of
from p2pdiloco.spec import Manifest, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks.rl.model_formats import format_name
from p2pdiloco.tasks.rl.rules import rl_of, rulebook_of, step_of
from p2pdiloco_daemon.owner.preflight.workloads.interface import DraftInputs, WorkloadChecks
from p2pdiloco_daemon.owner.preflight.workloads.rl_code import try_task, write_task
from p2pdiloco_daemon.owner.trl_arguments import read_script, thinking_switches
from p2pdiloco_daemon.training.code_facts import CodeFacts


class RlChecks(WorkloadChecks):
    """Checks a draft whose task is a built-in environment or the owner's code."""

    has_examples = False
    generates = True

    def __init__(self, inputs: DraftInputs) -> None:
        self._inputs = inputs

    def write_files(self, files: RunFiles) -> None:
        if self._inputs.draft.task_code:
            write_task(self._inputs, files)

    def template_system_message(self, given: str, tokenizer: PreTrainedTokenizerBase) -> str | None:
        """Returns the system message for the chat template, or warns that it has no effect.

        The prompts may come from the task's code, so only the template can add the message.
        """
        if self._rolls_out_chats(tokenizer):
            return given
        self._inputs.warnings.append(
            "--system (data.system) has no effect, since the prompts do not go through a chat "
            'template; that needs a model with one, and rl.format = "chat"'
        )
        return None

    def template_thinking(self, tokenizer: PreTrainedTokenizerBase) -> Thinking:
        """Follows a script's `chat_template_kwargs`, so that rollouts and exports agree."""
        code = self._inputs.draft.task_code
        script = read_script(locate(code, self._inputs.base) if code else None)
        switches = thinking_switches(script, str(tokenizer.chat_template or ""))
        return Thinking(switches) if switches else super().template_thinking(tokenizer)

    def complete_manifest(self, manifest: Manifest, model: PreTrainedModel) -> Manifest:
        end_tokens = end_tokens_of(self._inputs.tokenizer, model.generation_config)
        return manifest.model_copy(update={"end_tokens": end_tokens})

    def try_task(self, spec: RunSpec, files: RunFiles) -> CodeFacts | None:
        if spec.code_digest:
            return try_task(files.localized(spec), files, self._inputs)
        _require_room_for_answers(files.localized(spec))
        return None

    def try_generating(self, spec: RunSpec, model: PreTrainedModel, device: str) -> None:
        if explanation := require_decodable(model.to(device), spec):
            self._inputs.warnings.append(explanation)

    def _rolls_out_chats(self, tokenizer: PreTrainedTokenizerBase) -> bool:
        return format_name(rl_of(self._inputs.draft), tokenizer) == "chat"


def require_decodable(model: PreTrainedModel, spec: RunSpec) -> str | None:
    """Raises UserError if a rollout worker would refuse the model.

    Returns the explanation if it would use the fallback engine. The model is modified, and cannot
    be trained afterwards.
    """
    engine = open_engine(model, Limits(), time.monotonic)
    if spec.data.sequence_length > num_positions(model):
        raise UserError(
            f"data.sequence_length is {spec.data.sequence_length}, but the rollout engine can give "
            f"this model only {num_positions(model)} positions; lower it"
        )
    return explain_fallback(engine)


def _require_room_for_answers(spec: RunSpec) -> None:
    if min(step_of(rulebook_of(spec, "genesis", 0)).prompt_tokens) >= spec.data.sequence_length:
        raise UserError(
            f"data.sequence_length {spec.data.sequence_length}, of a whole trajectory, leaves no "
            "room for an answer after the prompt of any task; raise it"
        )
