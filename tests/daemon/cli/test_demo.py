"""Every strategy that `demo` offers gives a valid run."""

import pytest
from command_lines import options_of

from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.cli import demo


@pytest.mark.parametrize("strategy", ["quorum", "diloco", "gossip", "factored"])
def test_a_demo_is_robust_unless_it_gossips(strategy: str) -> None:
    draft = demo._draft(options_of(["demo", "--strategy", strategy]))
    assert draft
    spec = RunSpec.model_validate(with_defaults(draft).model_dump())
    assert spec.sync.strategy == strategy
    assert spec.security.robust is not spec.sync.gossips
