"""How much of a short real run do evaluations take, and does `--patience` stop one that overfits?

    python -m benchmarks.finetuning.scores train.jsonl test.jsonl

`train --patience 2` and one `join` run on loopback, with one thread each. The friend joins as soon
as the invite is printed. SmolLM2-135M-Instruct learns the first few worked answers of GSM8K
(OpenAI, MIT licence) for several epochs, so that it overfits within minutes. The rows of the second
file are held out.

The figures come from each node's status, which is read twice a second. A model counts as loaded
once the learner reports that it is ready, which follows its measurement of a pass's overhead.
"""

import argparse
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.harness.daemons import NodeProcess, PagedDaemon
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.links.options import working_directory
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.owner.bootstrap_peer.files.scores import read_scores
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec

NUM_ROWS = 12
EPOCHS = 8
PATIENCE = 2
RESULTS_TOLD = (
    r"stopping early.*",
    r"held-out loss.* before training, .* after.*",
    r"the model at .* was clearly better.*",
    r"held-out loss: .* nats per token.*, at .*",  # by the export
)
POLL_S, TIMEOUT_S = 0.5, 3600.0


class Look(NamedTuple):
    """A loaded learner's totals at one time."""

    at: float
    step: int
    compute_s: float
    evaluation_s: float


class Owner(PagedDaemon):
    """`train`, whose page is taken to be that of its node."""

    def _find_page(self) -> str | None:
        told = re.search(r"node: the status page is at (\S+)/\n", self.words())
        return told[1] if told else None


def figures_of(looks: Sequence[Look]) -> dict[str, float]:
    """Splits a learner's time at the start of its first step, and at the end of its last."""
    first = next(each for each in looks if each.step)
    last = next(each for each in looks if each.step == looks[-1].step)
    began_at, scores_s = first.at - first.compute_s, last.evaluation_s - first.evaluation_s
    return {
        "loaded_to_first_step_s": max(0.0, began_at - looks[0].at),
        "scores_before_s": first.evaluation_s,
        "steps": last.step,
        "training_s": last.at - began_at,
        "compute_s": last.compute_s,
        "scores_s": scores_s,
        "scores_after_s": looks[-1].evaluation_s - last.evaluation_s,
        "after_s": looks[-1].at - last.at,
    }


def report(found: Mapping[str, Any]) -> str:
    def row(name: str, of: Mapping[str, float]) -> tuple[str, ...]:
        all_s = of["scores_before_s"] + of["scores_s"] + of["scores_after_s"]
        whole_s = of["loaded_to_first_step_s"] + of["training_s"] + of["after_s"]
        return (
            name,
            f"{of['loaded_to_first_step_s']:.1f} s",
            f"{of['training_s']:.0f} s",
            f"{of['scores_s']:.1f} s, {of['scores_s'] / of['training_s']:.1%}",
            f"{of['scores_after_s']:.1f} s",
            f"{all_s / whole_s:.1%}",
        )

    columns = (
        "member",
        "loaded to first step",
        "first to last step",
        "scores in that time",
        "scores and answers afterwards",
        "all of them, from loaded to exit",
    )
    rows = [row(name, figures) for name, figures in found["members"].items()]
    points = [(f"{tokens:,}", f"{loss:.4f}") for tokens, loss in found["curve"]]
    heading = f"held-out loss on {found['sample_share']:.0%} of the sample"
    curve = table((f"merged tokens, of {found['end_tokens']:,}", heading), points)
    return "\n\n".join([table(columns, rows), curve, *found["result"]])


def _watch(members: Mapping[str, PagedDaemon]) -> dict[str, list[Look]]:
    """Follows the members until they exit."""
    looks: dict[str, list[Look]] = {name: [] for name in members}
    deadline = time.monotonic() + TIMEOUT_S
    while running := [name for name, each in members.items() if each.is_alive]:
        for name in running:
            status = members[name].status() or {}
            if (learner := status.get("learner")) and learner["device"]:
                totals = (learner[key] for key in Look._fields[1:])
                looks[name].append(Look(time.monotonic(), *totals))
        if time.monotonic() > deadline or any(each.process.poll() for each in members.values()):
            raise RuntimeError("\n".join(each.words() for each in members.values()))
        time.sleep(POLL_S)
    return looks


def _measure(options: argparse.Namespace, work: Path) -> dict[str, Any]:
    data = work / "sums.jsonl"
    data.write_bytes(b"".join(options.train.read_bytes().splitlines(keepends=True)[:NUM_ROWS]))
    peer = work / "peer"
    words = ["train", str(work / "sums.toml"), "--dir", str(peer), "--verbose"]
    words += ["--model", options.model, "--data", str(data), "--eval-data", str(options.test)]
    words += ["--epochs", str(EPOCHS), "--patience", str(PATIENCE), "--threads", "1"]
    words += ["--listen", "127.0.0.1", "--port", "0", "--status-port", "0", "--no-upnp"]
    with ExitStack() as stack:
        stack.callback((owner := Owner(work / "owner", words, launcher=EXECUTED)).end)
        friend = NodeProcess(work / "friend", owner.line_starting(PREFIX), launcher=EXECUTED)
        stack.callback(friend.end)
        looks = _watch({"train": owner, "join": friend})
    members = {
        name: {key: round(value, 2) for key, value in figures_of(each).items()}
        for name, each in looks.items()
    }
    scores = read_scores(peer)
    signed = read_signed_spec(peer)
    assert signed and scores.base, owner.words()
    told = [found[0] for pattern in RESULTS_TOLD if (found := re.search(pattern, owner.words()))]
    return {
        "members": members,
        "end_tokens": signed.spec.end_tokens,
        "sample_share": round(scores.sample_share, 3),
        "curve": [(0, scores.base.loss), *scores.curve],
        "result": told,
        **machine(),
    }


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("train", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--model", default=CHAT_MODEL)
    parser.add_argument("--keep", type=Path, metavar="DIR", help="for the logs")
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    return parser.parse_args()


def main() -> None:
    options = _arguments()
    with working_directory("scores", options.keep) as work:
        found = _measure(options, work)
    settings = {"model": options.model, "rows": NUM_ROWS, "epochs": EPOCHS, "patience": PATIENCE}
    write(options.output / "scores", found, report(found), settings)


if __name__ == "__main__":
    main()
