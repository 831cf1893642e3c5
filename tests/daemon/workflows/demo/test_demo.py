"""What a demo reads from the statuses of its peers."""

from dataclasses import replace

import pytest

from p2pdiloco_daemon.status.view import (
    Fragment,
    FragmentSync,
    JsonObject,
    Learner,
    Learning,
    NodeState,
    Run,
    Status,
    TokenLedger,
)
from p2pdiloco_daemon.workflows.demo.outcome import Node, outcome_of, progress_line, report

FRAGMENT = Fragment(
    index=0,
    version=4,
    head_version=4,
    state=FragmentSync.IN_SYNC,
    num_values=10,
    record_digest="the fourth",
)
STATUS = Status(
    protocol_version=1,
    app_version="0.1.0",
    peer_id="peer",
    node_name="node",
    run=Run(id="ab" * 16, name="demo"),
    state=NodeState.FINISHED,
    sentence="Finished.",
    uptime_s=60.0,
    learner=Learner(step=7, loss=1.5),
    tokens=TokenLedger(processed=20, merged=10, pending=5, rejected={"late": 3}, lost={"x": 2}),
    merges_total=4,
    fragments=(FRAGMENT,),
)
SCORES = {"comparison": "5.5, then 1.4", "base_loss": 5.5, "loss": 1.4}
OWNERS = STATUS.to_json() | {
    "overview": {"evaluation": SCORES | {"accuracy": None, "reward": None}}
}


def document(status: Status = STATUS, *, is_final: bool = True) -> JsonObject:
    return status.to_json() | {"completion": {"is_final": is_final}}


def test_the_report_has_the_result_and_the_nodes_agreement() -> None:
    outcome = outcome_of(OWNERS, [Node("a", document()), Node("b", document())])
    text = "\n".join(report(outcome | {"checkpoint": "/c", "command": "try", "sample": "And it"}))
    assert "result      5.5, then 1.4\nmerges      4\n" in text
    assert "identical to the last bit on all 2 living nodes" in text
    assert "40 processed = 20 merged + 10 pending + 6 rejected + 4 lost" in text
    assert text.endswith("\n\nAnd it")


@pytest.mark.parametrize(
    "status",
    [
        {},
        document(is_final=False),
        document(replace(STATUS, state=NodeState.TRAINING)),
        document(replace(STATUS, fragments=(replace(FRAGMENT, record_digest="another"),))),
    ],
)
def test_only_a_dead_node_may_lack_the_owners_final_model(status: JsonObject) -> None:
    good = Node("a", document())
    assert not outcome_of(OWNERS, [good, Node("b", status)])["anchors_identical"]
    assert outcome_of(OWNERS, [good, Node("b", status, exit_code=-9)])["anchors_identical"]


def test_what_a_killed_node_had_pending_is_lost() -> None:
    tokens = outcome_of(OWNERS, [Node("a", document(), exit_code=-9)])["tokens"]
    assert tokens == {"processed": 20, "merged": 10, "pending": 0, "rejected": 3, "lost": 7}


def test_the_line_of_progress_shows_every_node() -> None:
    rewarded = replace(STATUS, learning=Learning(reward=0.25))
    nodes = [
        Node("a", document()),
        Node("b", document(rewarded)),
        Node("c"),
        Node("d", document(), exit_code=-9),
    ]
    assert progress_line(65, nodes) == (
        "1:05; a finished step 7 loss 1.500 merges 4; b finished step 7 reward 0.250 merges 4; "
        "c starting; d killed by SIGKILL"
    )
