"""Each argument of a script for TRL is followed, refused by name, or said to be replaced."""

from pathlib import Path

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec, RlSpec, RunSpec, SyncSpec
from p2pdiloco_daemon.owner.trl_arguments import (
    replaced_arguments,
    require_followed,
    settings_of,
    thinking_switches,
)
from p2pdiloco_daemon.training.trl_script import Script
from tests.daemon.owner.preflight.test_rl_drafts import new, options_for

DRAFT = RunSpec(name="own", sync=SyncSpec(num_fragments=1), rl=RlSpec(code="train.py"))
TEMPLATE = "{{ enable_thinking }}{{ reasoning_effort }}"


def configured(arguments: str, before: str = "") -> Script:
    return Script(f"{before}\nGRPOConfig({arguments})".encode())


@pytest.mark.parametrize(
    ("arguments", "before"),
    [
        ("chat_template_kwargs={'enable_thinking': False, 'unread': 1}", ""),
        ("chat_template_kwargs=dict(enable_thinking=THINKS)", "THINKS = False"),
        ("**keys", "keys = dict(chat_template_kwargs={'enable_thinking': False})"),
        ("", "args.chat_template_kwargs = {'enable_thinking': False}"),
    ],
)
def test_the_switch_is_read_however_it_is_written_out(arguments: str, before: str) -> None:
    assert thinking_switches(configured(arguments, before), TEMPLATE) == {"enable_thinking": False}


@pytest.mark.parametrize(
    ("value", "before"),
    [
        ("{'reasoning_effort': 'low'}", ""),
        ("options.variables", ""),
        ("keys", "keys = {}\nkeys.update(enable_thinking=False)"),
        ("a", "a = b\nb = a"),
        ("[1]", ""),
    ],
)
def test_other_variables_of_the_template_are_refused(value: str, before: str) -> None:
    with pytest.raises(UserError, match="chat_template_kwargs"):
        thinking_switches(configured(f"chat_template_kwargs={value}", before), TEMPLATE)


@pytest.mark.parametrize(
    "argument",
    [
        *("top_p=0.9", "top_k=options.k", "generation_kwargs={'suppress_tokens': [1]}"),
        *("rollout_func=generate", "scale_rewards=False", "loss_type='cispo'", "epsilon_high=0.5"),
        *("mask_truncated_completions=True", "multi_objective_aggregation='normalize_then_sum'"),
    ],
)
def test_what_a_run_cannot_do_is_refused_by_name(argument: str) -> None:
    with pytest.raises(UserError, match=f"cannot follow TRL's {argument.partition('=')[0]}"):
        require_followed(configured(argument), DRAFT)


def test_a_template_that_the_script_sets_must_be_named_in_the_spec() -> None:
    script = configured("", "tokenizer.chat_template = TEMPLATE")
    with pytest.raises(UserError, match=r"data\.chat_template"):
        require_followed(script, DRAFT)
    require_followed(script, DRAFT.model_copy(update={"data": DataSpec(chat_template="a.jinja")}))


def test_none_of_trls_own_defaults_is_refused() -> None:
    from trl import GRPOConfig

    defaults = {name: getattr(GRPOConfig, name, None) for name in GRPOConfig.__dataclass_fields__}
    plain = {k: v for k, v in defaults.items() if type(v) in (bool, int, float, str, type(None))}
    script = configured(f"**{plain!r}")
    assert {"top_p", "scale_rewards", "loss_type"} <= script.keys
    require_followed(script, DRAFT)


def test_the_owner_is_told_what_the_spec_replaces() -> None:
    script = configured("temperature=1, beta=options.beta, top_p=1.0, learning_rate=1e-6, **more")
    assert settings_of(script) == {"temperature": 1}
    assert list(replaced_arguments(script, DRAFT.rl)) == [
        "those passed with **",
        "beta (rl.kl_weight is 0.0)",
        "learning_rate",
    ]


@pytest.mark.loopback
def test_a_new_run_takes_the_scripts_settings_unless_an_option_has_them(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(
        "def main(): GRPOConfig(num_generations=6, temperature=0.7, beta=0.04, loss_type='grpo',"
        " max_completion_length=2000, max_tool_calling_iterations=2,"
        " chat_template_kwargs={'enable_thinking': False})"
    )
    options = [*options_for(tmp_path, "qwen3"), f"--code={tmp_path / 'train.py'}"]
    run = new(tmp_path, *options, "--set=rl.temperature=0.9")
    rl = run.rl
    assert (rl.group_size, rl.temperature, rl.kl_weight, rl.variant) == (6, 0.9, 0.04, "grpo")
    assert (rl.answer_tokens_max, rl.turns_max) == (2000, 3)
    assert run.data.sequence_length == 2512, "a model that does not think needs no more"
