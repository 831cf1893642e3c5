"""The harness reuses signed runs, which must not carry anything from one test to the next."""

from pathlib import Path

import pytest

from benchmarks.harness.swarm import Swarm

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


def test_an_option_holds_only_for_the_run_that_it_was_given_to(tmp_path: Path) -> None:
    awaited = []
    for number, options in enumerate([["--wait-for=3"], [], ["--wait-for=2"]]):
        (root := tmp_path / str(number)).mkdir()
        with Swarm(root, options=options) as swarm:
            awaited.append(swarm.first.spec.sync.wait_for)
    assert awaited == [3, 0, 2]
