"""Chooses the sequence length of an RL draft and the precision of its base, from its model."""

from p2pdiloco.data.chat.thinking import thinks_by_default
from p2pdiloco.models.checkpoint import load_config
from p2pdiloco.models.frozen_base.four_bit import is_4bit
from p2pdiloco.models.memory.capacity import with_length
from p2pdiloco.recipes import with_defaults
from p2pdiloco_daemon.owner.preflight.base_precision import machines_in_4bit
from p2pdiloco_daemon.owner.preflight.footprint import sketch_rl_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.launch import Survey, SurveyRequest
from p2pdiloco_daemon.owner.preflight.machines import gpus_that_join

THINKING_LENGTH = 4096
"""The length for a model that thinks, which often takes a thousand tokens for an easy question. A
longer one would leave a gaming card hardly any rows."""


def survey_rl(request: SurveyRequest) -> Survey:
    """Returns the settings that the model calls for, with notes that explain them.

    The model's weights are not fetched. Raises UserError if its other files cannot be read.
    """
    draft = with_defaults(request.draft)
    inputs = Inputs(draft, request.base)
    config = load_config(str(inputs.model.checkpoint))
    notes = []
    length = draft.data.sequence_length
    if "data.sequence_length" not in request.fixed and thinks_by_default(inputs.tokenizer):
        positions = getattr(config.get_text_config(), "max_position_embeddings", None)
        length = min(THINKING_LENGTH, positions or THINKING_LENGTH)
        notes.append(
            f"the model thinks before it answers, so data.sequence_length is {length:,} tokens; "
            "--max-length chooses another"
        )
    reason = None
    # The request does not show whether the owner has set a key to its default, but `fixed` does.
    is_exact = "rl.verification" in request.fixed and request.draft.rolls_out_exactly
    if draft.adapter and not is_exact and "rl.load_in_4bit" not in request.fixed:
        longer = Inputs(with_length(draft, length), request.base)
        reason = "as it is stored" if is_4bit(config) else _reason_to_quantize(longer)
    if reason:
        notes.append(
            f"every member holds the base in 4 bits, {reason}; --set rl.load_in_4bit=false trains "
            "on it in 16 bits"
        )
    return Survey(task=draft.task, sequence_length=length, loads_in_4bit=bool(reason), notes=notes)


def _reason_to_quantize(inputs: Inputs) -> str | None:
    machines = machines_in_4bit(sketch_rl_run(inputs))
    return f"so that {gpus_that_join(machines)}" if machines else None
