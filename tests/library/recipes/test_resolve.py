"""A draft gets the recipe of its kind, and each key that it sets changes that key alone."""

import json
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import tomlkit

from p2pdiloco.errors import UserError
from p2pdiloco.recipes import draft_warnings, for_rl, merge_rule_warning, with_defaults
from p2pdiloco.recipes.draft_text import draft_text
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import differences, flatten, parse_spec

Keys = dict[str, Any]

IMAGES: Keys = {"task": "vision", "data.paths": ["photos"]}
PRETRAINED: Keys = {"model.checkpoint": "base"}
LORA: Keys = PRETRAINED | {"adapter.kind": "lora"}
SCRIPT: Keys = {"model.module": "run.safetensors", "data.source": "own"}
NEW_MODELS: dict[str, Keys] = {
    "text": {},
    "wide text": {"model.preset": "small"},
    "vit": IMAGES,
    "resnet": IMAGES | {"model.preset": "tiny-resnet"},
    "script": SCRIPT,
    "rl": {"rl.environment": "sums", "sync.num_fragments": 1},
    "gossip": {"sync.strategy": "gossip"},
    "factored": {"sync.strategy": "factored"},
    "script gossip": SCRIPT | {"sync.strategy": "gossip"},
}
KINDS = NEW_MODELS | {
    "full": PRETRAINED,
    "lora": LORA,
    "own lora": LORA | {"data.source": "own"},
    "dpo": LORA | {"task": "dpo"},
    "vision lora": LORA | IMAGES,
    "rl lora": LORA | {"rl.code": "rewards.py"},
    "lora gossip": LORA | {"sync.strategy": "gossip"},
    "diloco": {"sync.strategy": "diloco"},
    "paced": {"sync.pacing": "calibrated", "sync.slack_steps": 2},
}

OTHER_VALUES: Keys = {
    "inner.optimizer": ["adamw", "muon"],
    "inner.schedule": ["constant", "cosine", "linear"],
    "inner.betas": [[0.5, 0.6]],
    "sync.wire": ["int4", "int8", "sparse"],
    "sync.merge": ["mean", "rda", "senders"],
    "sync.mix_wire": ["int8", "sparse"],
    "sync.mix": ["ring"],
    "sync.mix2_tensors": ["ends"],
    "end.tokens": [1000],
    "end.epochs": [2.0],
}
FORCED = {
    "inner.optimizer": {"inner.muon_learning_rate", "inner.muon_momentum"},
    "outer.momentum": {"outer.trend_decay"},
    "inner.autoscale": {"outer.trend_decay", "inner.batch_divisor", "inner.critical_batch_size"},
    "sync.adaptive": {"outer.trend_decay", "inner.batch_divisor", "inner.critical_batch_size"},
    "inner.batch_divisor": {"inner.critical_batch_size"},
    "sync.wire": {"sync.error_decay", "sync.error_lookahead"},
    "sync.inner_steps": {"sync.num_fragments", "sync.overlap_steps"},
    "sync.num_fragments": {"sync.inner_steps"},
    "sync.overlap_steps": {"sync.inner_steps"},
    "sync.slack_steps": {"sync.inner_steps"},
}
"""The parameters of an optimizer or codec come and go with it, and the period's keys must fit."""

PINNED = tomllib.loads(Path(__file__).with_name("resolved.toml").read_text())


def draft(keys: Keys) -> RunSpec:
    keys = {"name": "run"} | keys
    lines = (f"{key} = {tomlkit.item(value).as_string()}" for key, value in keys.items())
    return parse_spec("\n".join(lines), "run.toml")


def resolved(keys: Keys) -> Keys:
    run = with_defaults(draft(keys))
    tables = {name: table for name, table in run if hasattr(table, "model_dump")}
    values = {f"{name}.{key}": value for name, table in tables.items() for key, value in table}
    return values | {"seed": run.seed}


def other_values(key: str, value: object) -> list[Any]:
    match value:
        case bool():
            return [not value]
        case int():
            return [value + 1, value - 1, 2 * value, 8 * value]
        case float():
            return [value / 2 or 0.5]
    return list(OTHER_VALUES.get(key, ()))


@pytest.mark.essential
@pytest.mark.parametrize("kind", PINNED["kinds"])
def test_each_kind_of_draft_gets_its_pinned_settings(kind: str) -> None:
    tables = dict(PINNED["kinds"][kind])
    found = json.loads(json.dumps(resolved(flatten(tables.pop("draft")))))
    expected = flatten(PINNED["usual"]) | flatten(tables)
    assert {key: found[key] for key in expected} == expected


@pytest.mark.parametrize("kind", KINDS)
def test_a_key_set_to_its_own_value_changes_nothing(kind: str) -> None:
    before = resolved(KINDS[kind])
    for key, value in before.items():
        if value is not None:
            assert resolved(KINDS[kind] | {key: value}) == before, key


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_key_set_to_another_value_changes_no_other_key(kind: str) -> None:
    before, tried = resolved(KINDS[kind]), set()
    for key, value in before.items():
        for other in other_values(key, value):
            with suppress(UserError):
                after = resolved(KINDS[kind] | {key: other})
                changed = {each for each in before if before[each] != after[each]}
                assert changed <= {key, *FORCED.get(key, ())}, (key, other)
                assert after[key] == (tuple(other) if isinstance(other, list) else other)
                tried |= changed & {key}
    tunable = {key for key in before if key.startswith(("inner.", "outer.", "sync."))}
    of_the_kind = {"sync.strategy", "sync.pacing", "sync.slack_steps"}
    tunable -= {"outer.trend_decay"} if before["outer.momentum"] else set()
    tunable -= {"inner.batch_divisor"} if kind.startswith(("rl", "script")) else set()
    tunable -= {"inner.dpo_beta"} if kind != "dpo" else set()
    tunable -= {"sync.mix2_wait_share"} if kind != "factored" else set()
    assert tunable - tried <= of_the_kind | {"sync.num_fragments", "sync.gossip_below_quorum"}


@pytest.mark.parametrize("kind", ["text", "full", "lora", "vit", "script"])
def test_pacing_changes_no_other_setting(kind: str) -> None:
    paced = KINDS[kind] | KINDS["paced"]
    assert resolved(paced) == resolved(KINDS[kind]) | KINDS["paced"]
    assert with_defaults(draft(paced)).rounds.autoscales == (kind != "script")


@pytest.mark.parametrize("kind", ["text", "full", "lora", "vit", "script"])
@pytest.mark.parametrize("period", [{}, {"sync.inner_steps": 2}, {"sync.num_fragments": 20}])
def test_a_paced_run_gets_the_widest_window_of_its_period(kind: str, period: Keys) -> None:
    plain = resolved(KINDS[kind] | period)
    paced = {"sync.pacing": "calibrated"}
    window = {"sync.slack_steps": plain["sync.inner_steps"] - 1}
    assert resolved(KINDS[kind] | period | paced) == plain | paced | window


def test_a_file_that_is_paced_after_its_run_has_started_still_resolves() -> None:
    paced = draft({"sync.pacing": "calibrated"})
    assert with_defaults(paced, with_defaults(draft({}))) == with_defaults(paced)


def test_a_period_too_short_for_pacing_is_blamed_on_the_key_that_was_given() -> None:
    with pytest.raises(UserError, match="inner_steps must be at least 2"):
        with_defaults(draft({"sync.pacing": "calibrated", "sync.inner_steps": 1}))


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"sync.mix2_wait_share": 30}, "mix2_wait_share: expected .* 1"),
        ({"sync.mix2_wait_share": -0.1}, "mix2_wait_share: expected .* 0"),
        ({"sync.mix2_wait_share": 1e-9}, "must be 0 or at least 0.001, got 1e-09"),
        ({"sync.strategy": "quorum"}, "no effect with the strategy quorum"),
        ({"sync.strategy": "gossip"}, "no effect with the strategy gossip"),
        ({"sync.strategy": "diloco"}, "no effect with the strategy diloco"),
        ({"sync.adaptive": False}, "needs sync.adaptive = true"),
        (SCRIPT, "needs sync.adaptive = true"),
    ],
)
def test_a_wait_share_that_is_invalid_or_without_effect_is_refused(keys: Keys, cause: str) -> None:
    with pytest.raises(UserError, match=cause):
        resolved(KINDS["factored"] | {"sync.mix2_wait_share": 0.3} | keys)


@pytest.mark.parametrize("kind", ["rl", "script", "script gossip"])
def test_a_batch_that_is_not_ours_cannot_be_divided(kind: str) -> None:
    with pytest.raises(UserError, match="batch_divisor is not for RL or scripts"):
        draft(KINDS[kind] | {"inner.batch_divisor": 4})


def test_the_outer_rate_leaves_the_algorithm_alone() -> None:
    run = with_defaults(draft({"outer.learning_rate": 0.7}))
    assert (run.sync.wire, run.inner.optimizer, run.rounds.autoscales) == ("sparse", "muon", True)


@pytest.mark.parametrize(
    ("keys", "period"),
    [
        ({"inner_steps": 4}, (4, 3, 2)),
        ({"inner_steps": 30}, (30, 3, 2)),
        ({"inner_steps": 2}, (2, 2, 1)),
        ({"num_fragments": 2}, (3, 2, 2)),
        ({"num_fragments": 20}, (20, 20, 2)),
        ({"overlap_steps": 20}, (21, 3, 20)),
    ],
)
def test_the_period_gives_way_only_as_far_as_it_must(keys: Keys, period: tuple[int, ...]) -> None:
    sync = with_defaults(draft({f"sync.{key}": value for key, value in keys.items()})).sync
    assert (sync.inner_steps, sync.num_fragments, sync.overlap_steps) == period


def test_keys_that_cannot_fit_are_refused() -> None:
    with pytest.raises(UserError, match=r"run\.toml: sync: num_fragments must be at most"):
        draft({"sync.inner_steps": 4, "sync.num_fragments": 5})
    with pytest.raises(UserError, match="overlap_steps must be smaller than inner_steps = 1"):
        with_defaults(draft({"sync.inner_steps": 1}))


@pytest.mark.parametrize("kind", KINDS)
def test_a_recipe_is_complete_and_gets_no_warning(kind: str) -> None:
    run = with_defaults(draft(KINDS[kind]))
    assert with_defaults(run) == run == with_defaults(draft(KINDS[kind]), run)
    assert draft_warnings(draft(KINDS[kind])) == [] and merge_rule_warning(run) is None


def test_a_started_run_keeps_its_values_and_shows_an_edit() -> None:
    started = with_defaults(draft({"sync.keep_in_flight": 0.5}))
    assert with_defaults(draft({}), started) == started
    edited = with_defaults(draft({"outer.learning_rate": 0.7}), started)
    assert differences(started, edited) == ["outer.learning_rate: ours 1.0, theirs 0.7"]


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ({"inner.optimizer": "adamw"}, "inner.learning_rate = 0.0012"),
        ({"inner.batch_size": 1}, 'inner.optimizer = "adamw"'),
        ({"model.preset": "small", "inner.batch_size": 16}, 'inner.optimizer = "muon"'),
        ({"outer.momentum": 0.9}, "lower outer.learning_rate"),
        ({"inner.autoscale": False}, 'sync.merge = "senders"'),
        ({"sync.adaptive": False}, 'sync.merge = "senders"'),
        (SCRIPT | {"outer.trend_decay": 0.8}, "outer.trend_decay has no effect"),
        ({"sync.strategy": "gossip", "outer.trend_decay": 0.8}, "trend_decay has no effect"),
        ({"inner.critical_batch_size": 64}, "critical_batch_size has no effect"),
        ({"sync.merge": "rda"}, 'sync.merge = "mean"'),
    ],
)
def test_a_harmful_combination_is_told_with_its_cure(keys: Keys, advice: str) -> None:
    warnings = [*draft_warnings(draft(keys)), merge_rule_warning(with_defaults(draft(keys)))]
    assert [advice in warning for warning in warnings if warning] == [True]


@pytest.mark.parametrize(
    ("keys", "grows"),
    [({}, True), ({"num_groups": 12}, False), ({"growth_max": 1}, False)],
)
def test_an_rl_step_grows_unless_the_owner_has_set_its_size(
    keys: dict[str, int], grows: bool
) -> None:
    written = for_rl(draft(LORA), **keys)
    rl = with_defaults(parse_spec(draft_text(written), "the draft")).rl
    assert rl and rl.num_groups_min == 12 and (rl.num_groups_max > 12) == grows
