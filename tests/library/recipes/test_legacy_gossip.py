"""Gossip files without the key `defaults` get adaptive rounds or keep the paper's."""

import pytest

from p2pdiloco.recipes import merge_rule_warning, with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import differences, parse_spec
from p2pdiloco.strategies.gossip.settings import follows_links


def draft(text: str = "", strategy: str = "gossip") -> RunSpec:
    return parse_spec(f'name = "run"\nsync.strategy = "{strategy}"\n{text}', "run.toml")


@pytest.mark.parametrize("strategy", ["gossip", "factored"])
@pytest.mark.parametrize(
    "text", ["", 'model.checkpoint = "some/model"', "sync.num_fragments = 8", 'sync.mix = "ring"']
)
def test_a_new_run_follows_its_links(strategy: str, text: str) -> None:
    spec = with_defaults(draft(text, strategy))
    RunSpec.model_validate_json(spec.model_dump_json())
    assert follows_links(spec) and spec.sync.mix_wire == "sparse"
    assert merge_rule_warning(spec) is None


@pytest.mark.parametrize(
    "text",
    [
        "sync.inner_steps = 30",
        'sync.wire = "int8"',
        'sync.wire = "sparse"',
        "sync.adaptive = false",
        "outer.momentum = 0.9",
        'sync.adaptive = true\ninner.schedule = "constant"',  # as 0.2.0 writes it
    ],
)
def test_the_papers_keys_keep_the_papers_rounds(text: str) -> None:
    spec = with_defaults(draft(text))
    assert not follows_links(spec) and (spec.sync.mix_wire, spec.sync.num_fragments) == ("int8", 6)


@pytest.mark.parametrize("strategy", ["gossip", "factored"])
def test_the_file_of_a_run_with_the_papers_rounds_still_describes_it(strategy: str) -> None:
    started = draft(strategy=strategy)
    assert differences(with_defaults(draft(strategy=strategy), started), started) == []
