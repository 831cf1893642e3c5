"""Computes a demo's outcome from the nodes' statuses and the evaluation."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.workflows.demo.evaluation import Findings


@dataclass(frozen=True, slots=True)
class NodeOutcome:
    name: str
    status: JsonObject
    """The last status that was read from the node."""
    end: str | None
    """How the node crashed or was killed, or None if it lived to the end."""
    settled: bool
    """Whether all living nodes had finished their merges before they were stopped."""


APART_MAX = 0.5
"""Gossiping nodes differ by design, but beyond this share of the weights' norm they diverged."""


def result(findings: Findings, nodes: Sequence[NodeOutcome]) -> JsonObject:
    """Returns the demo's outcome as a JSON object."""
    tokens = add_ledgers(nodes)
    first_merges = [node.status["first_merge_s"] for node in nodes]
    return {
        **findings.model_dump(exclude={"state_digests"}),
        "anchors_identical": anchors_identical(findings.state_digests),
        "gossips": any(node.status["disagreement"] is not None for node in nodes),
        "merges": max(_lineage_length(node.status) for node in nodes),
        "first_merge_s": min((float(s) for s in first_merges if s is not None), default=None),
        "stall_share": max(float(node.status["learner"]["stall_share"]) for node in nodes),
        "tokens": tokens,
        "ledger_adds_up": ledger_adds_up(nodes),
        "nodes": [
            _node_summary(node) | {"state_digests": findings.state_digests.get(node.name)}
            for node in nodes
        ],
    }


def all_is_well(outcome: JsonObject) -> bool:
    """Whether the demo has earned exit code 0."""
    return bool(
        outcome["merges"] > 0
        and (outcome["gossips"] or outcome["anchors_identical"])
        and outcome["disagreement"] <= APART_MAX
        and outcome["ledger_adds_up"]
        and any(node["end"] is None for node in outcome["nodes"])
    )


def anchors_identical(state_digests: Mapping[str, Sequence[str]]) -> bool:
    """Whether all nodes that lived to the end hold the same anchors and momenta, by digest."""
    distinct = {tuple(digests) for digests in state_digests.values()}
    return len(distinct) == 1 and () not in distinct


def ledger_adds_up(nodes: Sequence[NodeOutcome]) -> bool:
    """Checks that processed = merged + pending + rejected + lost, for each node, exactly."""
    return all(_adds_up(_closed_ledger(node)) for node in nodes)


def add_ledgers(nodes: Sequence[NodeOutcome]) -> JsonObject:
    """Sums the nodes' token ledgers, with one total each for rejected and for lost tokens."""
    ledgers = [_closed_ledger(node) for node in nodes]
    return {name: sum(ledger[name] for ledger in ledgers) for name in ledgers[0]}


def _closed_ledger(node: NodeOutcome) -> dict[str, int]:
    """Returns the node's ledger as totals. A dead node's pending tokens count as lost."""
    tokens = node.status["tokens"]
    ledger = {
        "processed": int(tokens["processed"]),
        "merged": int(tokens["merged"]),
        "pending": int(tokens["pending"]),
        "rejected": sum(tokens["rejected"].values()),
        "lost": sum(tokens["lost"].values()),
    }
    if node.end is not None:
        ledger["lost"] += ledger["pending"]
        ledger["pending"] = 0
    return ledger


def _adds_up(ledger: Mapping[str, int]) -> bool:
    return ledger["processed"] == sum(ledger.values()) - ledger["processed"]


def _lineage_length(status: JsonObject) -> int:
    """Returns the number of merges in the node's model, over all fragments."""
    return sum(int(fragment["version"]) for fragment in status["fragments"])


def _node_summary(node: NodeOutcome) -> JsonObject:
    learner = node.status["learner"]
    status = node.status
    return {
        "name": node.name,
        "peer_id": status["peer_id"],
        "end": node.end,
        "settled": node.settled,
        "step": learner["step"],
        "tokens_per_s": learner["tokens_per_s"],
        "stall_share": learner["stall_share"],
        "restarts": learner["restarts"],
        "merges": status["merges_total"],
        "first_merge_s": status["first_merge_s"],
        "sent_bytes": status["traffic"]["sent_bytes"],
        "received_bytes": status["traffic"]["received_bytes"],
        "loop_lag_p99_ms": status["loop_lag"]["p99_ms"],
        "tokens": _closed_ledger(node),
        "rejected": status["tokens"]["rejected"],
        "lost": status["tokens"]["lost"],
    }
