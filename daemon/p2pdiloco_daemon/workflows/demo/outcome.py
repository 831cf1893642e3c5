"""Reads a demo's progress and outcome from the status documents of its peers."""

import signal
from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pdiloco_daemon.status.view import JsonObject

_FATES = ("merged", "pending", "rejected", "lost")


@dataclass(slots=True)
class Node:
    """A peer of the demo, which is named after its directory."""

    name: str
    status: JsonObject = field(default_factory=dict)
    """The last status that was read from it, which is empty until it has answered."""
    exit_code: int | None = None

    @property
    def end(self) -> str | None:
        """How its process has ended, or None while it runs."""
        if self.exit_code is None:
            return None
        if self.exit_code < 0:
            return f"killed by {signal.Signals(-self.exit_code).name}"
        return f"exited with {self.exit_code}"

    @property
    def has_model(self) -> bool:
        fragments = self.status.get("fragments")
        return bool(fragments and all(each["version"] >= 0 for each in fragments))

    @property
    def is_finished(self) -> bool:
        return self.status.get("state") == "finished"


def progress_line(elapsed_s: float, nodes: Sequence[Node]) -> str:
    """Describes all nodes in one line."""
    minute, second = divmod(int(elapsed_s), 60)
    return "; ".join([f"{minute}:{second:02d}", *map(_progress, nodes)])


def _progress(node: Node) -> str:
    words = f"{node.name} {node.end or node.status.get('state', 'starting')}"
    learner = node.status.get("learner")
    if node.end or not learner:
        return words
    learning = node.status["learning"]
    name, value = ("reward", learning["reward"]) if learning else ("loss", learner["loss"])
    score = "" if value is None else f" {name} {value:.3f}"
    return f"{words} step {learner['step']}{score} merges {node.status['merges_total']}"


def outcome_of(owners_status: JsonObject, nodes: Sequence[Node]) -> JsonObject:
    """Returns the owner's scores, and what the nodes have done, as a JSON object."""
    scores = owners_status["overview"]["evaluation"]
    ledgers = [_ledger(node) for node in nodes if node.status.get("tokens")]
    living = [node for node in nodes if node.end is None]
    return {
        "comparison": scores["comparison"],
        "loss_before": scores["base_loss"],
        "loss_after": scores["loss"],
        "accuracy_after": scores["accuracy"],
        "reward_after": scores["reward"],
        "merges": sum(fragment["version"] for fragment in owners_status["fragments"]),
        "anchors_identical": all(_holds_final_model(node, owners_status) for node in living),
        "unit": owners_status["run"]["unit"],
        "tokens": {key: sum(each[key] for each in ledgers) for key in ("processed", *_FATES)},
        "nodes": [{"name": node.name, "end": node.end} for node in nodes],
    }


def _holds_final_model(node: Node, owners_status: JsonObject) -> bool:
    """Returns whether the node has finished with the owner's model.

    A node checks its state against each merge record, so equal records mean equal bits. Gossip has
    no records, and there a node is final only once it has the digest of the owner's model.
    """

    def heads(status: JsonObject) -> list[str | None]:
        return [fragment["record_digest"] for fragment in status["fragments"]]

    is_final = node.is_finished and node.status["completion"]["is_final"]
    return bool(is_final) and heads(node.status) == heads(owners_status)


def _ledger(node: Node) -> dict[str, int]:
    """Returns the node's tokens by their fate. A dead node's pending tokens count as lost."""
    tokens = node.status["tokens"]
    pending = 0 if node.end else tokens["pending"]
    return {
        "processed": tokens["processed"],
        "merged": tokens["merged"],
        "pending": pending,
        "rejected": tokens["rejected_total"],
        "lost": tokens["lost_total"] + tokens["pending"] - pending,
    }


def report(outcome: JsonObject) -> list[str]:
    """Formats the outcome for the terminal."""
    tokens = outcome["tokens"]
    fates = " + ".join(f"{tokens[fate]} {fate}" for fate in _FATES)
    num_living = sum(node["end"] is None for node in outcome["nodes"])
    anchors = "NOT FINAL on every node; see their logs"
    if outcome["anchors_identical"]:
        anchors = f"identical to the last bit on all {num_living} living nodes"
    rows = {
        "result": outcome["comparison"] or "not evaluated",
        "merges": outcome["merges"],
        "anchors": anchors,
        f"{outcome['unit']}s": f"{tokens['processed']} processed = {fates}, once per fragment",
        "checkpoint": outcome["checkpoint"],
        "try it": outcome["command"],
    }
    return ["", *(f"{label:12}{text}" for label, text in rows.items()), "", outcome["sample"]]
