"""A member whose owner lacks the final model leaves a process behind that serves it."""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from benchmarks.harness.daemons import (
    BootstrapProcess,
    free_port,
    is_running,
    wait_until,
)
from benchmarks.harness.launchers import Executed
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.member.delivery_lease import revoke_lease
from p2pdiloco_daemon.storage.layout import is_undelivered
from tests.integration.swarm.test_bootstrap_peer_run import exported, tokens_merged
from tests.integration.swarm.test_delivery import (
    ENDING,
    finish_without_bootstrap_peer,
    start_as_service,
)

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize("cause", ["delivered", "leave", "the run goes on"])
def test_join_exits_and_a_process_without_a_learner_serves_on(
    cause: str, tmp_path: Path, stack: ExitStack
) -> None:
    node = finish_without_bootstrap_peer(
        tmp_path, port := free_port(), stack, Executed(is_supervised=False)
    )
    stack.callback(revoke_lease, node.directory)
    server = psutil.Process(int(re.findall(r"process (\d+) serves .* 24 h", node.words())[0]))
    wait_until("its page", lambda: tokens_merged(node))
    guard, p2pd = server.children(recursive=True)
    if cause == "the run goes on":
        assert main(["amend", "--dir", str(tmp_path / "boot"), "--no-end"]) == 0
    if cause == "leave":
        assert main(["leave", "--dir", str(node.directory)]) == 0
    else:
        stack.callback((first := BootstrapProcess(tmp_path, port=port, spec=ENDING)).end)
    wait_until("its exit", lambda: not any(map(is_running, (server, guard, p2pd))))
    if cause == "delivered":
        first.line_starting("the final model")
        assert exported(first.directory, tmp_path / "a") == exported(node.directory, tmp_path / "b")


def test_a_serving_node_trains_again_if_the_end_is_moved(tmp_path: Path, stack: ExitStack) -> None:
    node = finish_without_bootstrap_peer(
        tmp_path, port := free_port(), stack, Executed(is_supervised=False)
    )
    again = start_as_service(node, stack)
    again.line_starting("taking over")
    assert main(["amend", "--dir", str(tmp_path / "boot"), "--no-end"]) == 0
    stack.callback(BootstrapProcess(tmp_path, port=port, spec=ENDING).end)
    wait_until("a new start", lambda: "starts anew to train" in again.words())
    wait_until("a learner", lambda: len(again.daemon().children()) > 3)
    assert not is_undelivered(node.directory)
