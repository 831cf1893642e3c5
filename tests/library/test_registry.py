"""Every registered name works, and any other is refused with the known ones."""

import re

import pytest

from p2pdiloco import UserError, parse_spec, registry
from p2pdiloco.spec.task import data_task_names, task_definition
from p2pdiloco.tasks.base import Task


@pytest.mark.parametrize(
    ("key", "known"),
    [
        ("sync.merge", list(registry.MERGE_RULES)),
        ("sync.wire", list(registry.CODECS)),
        ("sync.mix_wire", list(registry.CODECS)),
        ("inner.optimizer", list(registry.OPTIMIZERS)),
        ("rl.environment", list(registry.ENVIRONMENTS)),
        ("task", data_task_names()),
    ],
)
def test_a_spec_with_an_unknown_name_is_told_the_known_ones(key: str, known: list[str]) -> None:
    names = ".*".join(map(re.escape, known))
    with pytest.raises(UserError, match=f'^run.toml: {key}: expected .*{names}.*, got "other"\n'):
        parse_spec(f'name = "a"\n{key} = "other"', "run.toml")


def test_so_is_a_program() -> None:
    with pytest.raises(KeyError, match=r"int8, .*got .other."):
        registry.CODECS["other"]


@pytest.mark.parametrize(
    "text",
    ["guess:3", "sums:", "sums:0", "sums:123456789", "sums\n", "sums:NUMBER", "reasoning-gym"],
)
def test_an_environment_takes_only_its_own_setting(text: str) -> None:
    with pytest.raises(ValueError, match="expected one of"):
        registry.environment_key(text)


def test_the_task_rl_cannot_be_named_without_its_table() -> None:
    with pytest.raises(UserError, match="task: expected"):
        parse_spec('name = "a"\ntask = "rl"', "run.toml")


def test_header_codes_are_distinct_and_the_released_ones_stay() -> None:
    codes = {name: codec.code for name, codec in registry.CODECS.items()}
    assert len(set(codes.values())) == len(codes)
    assert codes.items() >= {"float32": 0, "bf16": 1, "int8": 2, "int4": 3}.items()


@pytest.mark.parametrize("name", registry.TASK_DEFINITIONS)
def test_a_task_definition_names_a_task(name: str) -> None:
    assert issubclass(registry.load(task_definition(name).task_class), Task)
