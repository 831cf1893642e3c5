"""Decides what a run does with each argument that a script passes to TRL's `GRPOTrainer`.

An argument that shapes the prompts, the answers, the rewards or the loss is followed, or else the
run is refused with its name. The others concern one machine's batches, optimizer, hardware and
logs, for which a swarm has settings of its own. Nothing here runs the script.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pdiloco.data.chat.prompt_defaults import THINKING_SWITCHES
from p2pdiloco.errors import UserError
from p2pdiloco.spec import RlSpec, RunSpec
from p2pdiloco_daemon.training.trl_script import FOLLOWED, Script, Unreadable

CODE_BYTES_MAX = 1 << 20
"""The largest code file. Every member is asked to read it."""

_COUNTERPARTS = {
    "num_generations": "group_size",
    "temperature": "temperature",
    "max_completion_length": "answer_tokens_max",
    "max_tool_calling_iterations": "turns_max",
    "beta": "kl_weight",
    "loss_type": "variant",
}
"""The key of [rl] that each of these arguments sets in a new run."""

_FIXED: dict[str, tuple[object, ...]] = {
    "rollout_func": (None,),
    "reward_processing_classes": (None,),
    "shuffle_dataset": (True,),
    "top_p": (1, None),
    "top_k": (0, -1, None),
    "min_p": (0, None),
    "repetition_penalty": (1,),
    "generation_kwargs": (None, {}),
    "vllm_sampling_params": (None,),
    "vllm_structured_outputs_regex": (None,),
    "multi_objective_aggregation": ("sum_then_normalize",),
    "mask_truncated_completions": (False,),
    "loss_type": ("dapo", "grpo", "dr_grpo"),
    "num_iterations": (1,),
    "epsilon": (0.2,),
    "delta": (None,),
    "importance_sampling_level": ("token",),
    "top_entropy_quantile": (1,),
    "entropy_coef": (0,),
    "use_adaptive_entropy": (False,),
    "off_policy_mask_threshold": (None,),
}
"""The values of each argument with which TRL does what a run does."""


def read_script(path: Path | None) -> Script:
    """Parses an owner's code. A file that cannot be read counts as empty, and the check of the
    code then says what is wrong with it."""
    with suppress(OSError, SyntaxError, ValueError):
        if path and path.is_file() and path.stat().st_size <= CODE_BYTES_MAX:
            return Script(path.read_bytes())
    return Script(b"")


def settings_of(script: Script) -> dict[str, Any]:
    """Returns the keys of [rl] that the script's arguments set, as far as they can be read."""
    settings = {}
    for name in sorted(script.keys.intersection(_COUNTERPARTS)):
        with suppress(Unreadable):
            value = script.literal(name)
            is_allowed = name not in _FIXED or value in _FIXED[name]
            if value is not None and is_allowed:
                # TRL counts the turns that call tools, and a run also counts the final answer.
                counts_calls = name == "max_tool_calling_iterations" and isinstance(value, int)
                settings[_COUNTERPARTS[name]] = value + 1 if counts_calls else value
    return settings


def thinking_switches(script: Script, template: str) -> dict[str, bool]:
    """Returns what `chat_template_kwargs` switches in this chat template.

    Raises UserError for any other variable that the template reads.
    """
    if "chat_template_kwargs" not in script.keys:
        return {}
    variables = _literal(script, "chat_template_kwargs") or {}
    if not isinstance(variables, dict):
        raise UserError(f"rl.code: chat_template_kwargs must be a dict, got {variables!r:.80}")
    used = {name: value for name, value in variables.items() if str(name) in template}
    for name, value in used.items():
        if name not in THINKING_SWITCHES or not isinstance(value, bool):
            raise UserError(
                f"rl.code: a run cannot follow {name}={value!r:.80} in chat_template_kwargs, but "
                f"only {' and '.join(THINKING_SWITCHES)}; set the variable in a copy of the "
                "template, name that in data.chat_template, and remove it from the script"
            )
    return used


def require_followed(script: Script, draft: RunSpec) -> None:
    """Raises UserError, with their names, if the run cannot follow some of the arguments."""
    assert draft.rl
    if "chat_template" in script.keys and not draft.data.chat_template:
        raise UserError(
            "rl.code sets a chat_template, which a run cannot take from a script; save it in a "
            "file, and name that in data.chat_template"
        )
    accepted = _accepted(draft.rl)
    values = {name: _literal(script, name) for name in sorted(script.keys.intersection(accepted))}
    refused = [
        f"{name}={value!r:.80} (only {accepted[name][0]!r})"
        for name, value in values.items()
        if value not in accepted[name]
    ]
    if refused:
        raise UserError(
            f"rl.code: a run cannot follow TRL's {', '.join(refused)}; to train without, remove "
            "that from the script"
        )


def replaced_arguments(script: Script, rl: RlSpec) -> Iterator[str]:
    """Yields the arguments that the spec replaces, with its value where it has a counterpart."""
    settings = settings_of(script)
    followed = {*FOLLOWED, *_accepted(rl), "chat_template", "chat_template_kwargs", "args"}
    for name in sorted(script.keys):
        key = _COUNTERPARTS.get(name)
        if key and settings.get(key) != getattr(rl, key):
            yield f"{name} (rl.{key} is {getattr(rl, key)})"
        elif not key and name not in followed:
            yield "those passed with **" if name == "**" else name


def _accepted(rl: RlSpec) -> dict[str, tuple[object, ...]]:
    """Adds to `_FIXED` the arguments that follow from the run's loss."""
    return _FIXED | {
        "scale_rewards": ("none", False) if rl.variant == "dr_grpo" else ("group", True),
        "epsilon_high": (0.28 if rl.variant == "dapo" else 0.2, None),
    }


def _literal(script: Script, name: str) -> Any:
    try:
        return script.literal(name)
    except Unreadable as error:
        raise UserError(
            f"rl.code: a run cannot follow TRL's {name}, since {error}; write its value out, or "
            "remove it from the script"
        ) from None
