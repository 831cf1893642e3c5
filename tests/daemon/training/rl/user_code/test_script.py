"""A training script's call of TRL's trainer defines the task, or the owner is told."""

from contextlib import closing
from pathlib import Path
from types import ModuleType

import pytest
from own_tasks import pack_task, play

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.training.rl.user_code.conventions import Misuse, UserCode, name_of
from p2pdiloco_daemon.training.rl.user_code.task import OwnTask
from p2pdiloco_daemon.training.trl_script import Script

FUNCTIONS = """
from functools import partial
def one(completions): return [1]
def ten(completions): return [10]
"""


def script_with(*lines: str) -> str:
    return FUNCTIONS + "if __name__ == '__main__':\n" + "".join(f"    {each}\n" for each in lines)


def code_of(source: str) -> UserCode:
    module = ModuleType("task")
    exec(source, vars(module))
    return UserCode(module, Script(source.encode()))


@pytest.mark.parametrize(
    ("lines", "rewards"),
    [
        (["GRPOTrainer('model', ten)"], {"ten": 1}),
        (["trl.GRPOTrainer(reward_funcs=[partial(f) for f in [ten]])"], {"ten": 1}),
        (["chosen = [ten, one]", "Mine(reward_funcs=chosen)"], {"ten": 1, "one": 1}),
        (["from math import exp as e", "GRPOTrainer(reward_funcs=[e])"], {"exp": 1}),
        (["GRPOConfig(reward_weights=[2, 0.5])"], {"one": 2, "ten": 0.5}),
        (["args.reward_weights = [3]", "GRPOTrainer(reward_funcs=one)"], {"one": 3}),
        (["print(reward_funcs)"], {"one": 1, "ten": 1}),
    ],
)
def test_the_scripts_arguments_are_used(lines: list[str], rewards: dict[str, float]) -> None:
    code = code_of(script_with(*lines))
    assert dict(zip(map(name_of, code.reward_funcs), code.reward_weights, strict=True)) == rewards


@pytest.mark.parametrize(
    "lines",
    [
        ["chosen = pick()", "GRPOTrainer(reward_funcs=chosen)"],
        ["chosen = [one]", "chosen.append(ten)", "GRPOTrainer(reward_funcs=chosen)"],
        ["chosen = [one]", "chosen += [ten]", "GRPOTrainer(reward_funcs=chosen)"],
        ["def one(completions): ...", "GRPOTrainer(reward_funcs=one)"],
        ["def main(ten): GRPOTrainer(reward_funcs=ten)"],
        ["GRPOTrainer(reward_funcs=one)", "GRPOTrainer(reward_funcs=ten)"],
    ],
)
def test_what_only_the_running_script_knows_must_be_named_at_the_top(lines: list[str]) -> None:
    with pytest.raises(Misuse, match=r"cannot be read, since .* add `reward_funcs = \.\.\.`"):
        code_of(script_with(*lines))
    code = code_of(f"{script_with(*lines)}reward_funcs = [ten]")
    assert list(map(name_of, code.reward_funcs)) == ["ten"]


@pytest.mark.parametrize("weights", ["[1]", "2", "[1, 'a']", "[1, None]", "[1, float('nan')]"])
def test_weights_that_are_not_one_number_for_each_function_are_named(weights: str) -> None:
    with pytest.raises(Misuse, match="`reward_weights` must list a number for each of the 2"):
        code_of(script_with(f"GRPOConfig(reward_weights={weights})"))


@pytest.mark.loopback
def test_the_owner_is_told_which_of_a_scripts_rewards_are_used(tmp_path: Path) -> None:
    source = script_with("GRPOTrainer('m', [ten], args=GRPOConfig(reward_weights=[0.5], beta=1))")
    warnings: list[str] = []
    with closing(OwnTask(*pack_task(tmp_path, source, warnings=warnings))) as task:
        assert play(task, "2").reward == 5
    warning = warnings[0]
    assert "rewards: ten times 0.5; tools: none" in warning
    assert "TRL's arguments: beta (rl.kl_weight is 0.0), model" in warning


@pytest.mark.loopback
def test_imported_rewards_and_tools_that_nothing_uses_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "grader.py").write_text(FUNCTIONS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    source = """
        from grader import one, ten
        from os.path import join

        def own(completions): return ten(completions)
        def add(a: int): "Adds. Args: a: A number."
    """
    warnings: list[str] = []
    pack_task(tmp_path, source, warnings=warnings)
    assert [each.split(": ")[1].split(";")[0] for each in warnings] == ["one, add"]


def test_a_script_that_trains_when_it_is_imported_is_not_run(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"line 4 would start TRL's trainer .* `if __name__"):
        pack_task(tmp_path, f"{FUNCTIONS}GRPOTrainer('model', one).train()")
