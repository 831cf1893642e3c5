"""Optimizer and learning rate follow the width and the tokens of a step."""

from typing import Any, Literal

import pytest

from p2pdiloco.models.presets import build_config
from p2pdiloco.recipes.current import best_optimizer, optimizer_settings, width_of
from p2pdiloco.spec import InnerSpec, ModelSpec


def chosen(n_embd: Any, batch_size: int = 4, optimizer: str | None = None) -> InnerSpec:
    width = width_of(ModelSpec(config={"model_type": "gpt2", "n_embd": n_embd}))
    settings = optimizer_settings(optimizer or best_optimizer(width, batch_size * 128), width)
    return InnerSpec(**{key.removeprefix("inner."): value for key, value in settings.items()})


def test_a_wider_model_needs_a_larger_batch_for_muon() -> None:
    assert chosen(128).optimizer == chosen(384, batch_size=16).optimizer == "muon"
    assert chosen(384).optimizer == "adamw"


def test_the_learning_rate_falls_with_the_width_within_bounds() -> None:
    rates = [chosen(n, optimizer="adamw").learning_rate for n in (8, 128, 384, 8192)]
    assert rates == [3e-3, 1.2e-3, 4e-4, 2e-4]


def test_a_named_optimizer_is_kept_and_gets_its_rate() -> None:
    assert chosen(384, optimizer="muon") == chosen(384, batch_size=16)
    assert chosen(128, optimizer="adamw").optimizer == "adamw"


@pytest.mark.parametrize("width", [None, 0, "wide"])
def test_an_unusable_width_counts_as_a_usual_one(width: object) -> None:
    assert chosen(width) == chosen(768)


@pytest.mark.parametrize("preset", ["tiny", "small"])
def test_the_widths_are_those_of_the_presets(preset: Literal["tiny", "small"]) -> None:
    model = ModelSpec(preset=preset)
    assert width_of(model) == build_config(model, 8).hidden_size
