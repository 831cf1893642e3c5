"""Whether the status pages of real daemons name a faulty member.

python -m benchmarks.faults.faulty_daemons "sign flipped" "false merge"     1 to 2 minutes for each

A bootstrap peer and four nodes run on loopback, with the settings of a new run and a Llama of 0.18
M parameters. One node is a `benchmarks.harness.faulty_member`. It exits with 1 unless /api/status
of each honest node names exactly that one, and they go on to the same model.
"""

import argparse
import sys
import time
from typing import Any

from benchmarks.convergence.faulty import MODEL
from benchmarks.harness.faulty_member import FAULTS
from benchmarks.harness.launchers import Executed
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.harness.swarm import merged, running_swarm
from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco_daemon.status.view import JsonObject

MERGES_AFTERWARDS = 30


def measure(fault: str) -> dict[str, Any]:
    draft = RunSpec(name="faulty", model=MODEL, data=DataSpec(sequence_length=64))
    prefix = (sys.executable, "-m", "benchmarks.harness.faulty_member", fault)
    with running_swarm(draft) as swarm:
        signed, invite = swarm.first.spec, swarm.first.invite_for
        honest = [swarm.join(name, invite=invite(name)) for name in ("h1", "h2", "h3")]
        faulty = swarm.join("f1", invite=invite("f1"), launcher=Executed(prefix))
        joined = faulty.until("merges", merged(1))
        begun, culprit = time.monotonic(), joined["peer_id"]
        told = [node.until("a named member", _named) for node in honest]
        seconds, merges = time.monotonic() - begun, told[-1]["merges_total"]
        honest[-1].until("merges", merged(merges + MERGES_AFTERWARDS))
        told = [node.get() for node in honest]
        faulty.leave()
        for node in honest:
            node.settle()
        settled = [node.until("rest", lambda each: each["state"] == "settled") for node in honest]
    return {
        "spec": signed,
        "is_named_by_all": all(list(_named(each)) == [culprit] for each in told),
        "named_after_s": round(seconds),
        "words": _named(told[0]).get(culprit),
        "audits": {
            outcome: sum(each["defences"]["audits"][outcome] for each in told)
            for outcome in ("right", "false", "failed")
        },
        "are_identical": len({_digests(each) for each in settled}) == 1,
        **machine(),
    }


def _named(told: JsonObject) -> dict[str, str]:
    return {each["peer"]: each["reason"] for each in told["defences"]["named"]}


def _digests(told: JsonObject) -> tuple[str, ...]:
    return tuple(fragment["digest"] for fragment in told["fragments"])


def report(stored: dict[str, Any]) -> str:
    rows = [
        [
            fault,
            f"after {run['named_after_s']} s" if run["is_named_by_all"] else "no",
            run["words"],
            "{right}, {false}, {failed}".format_map(run["audits"]),
            "yes" if run["are_identical"] else "no",
        ]
        for fault, run in stored.items()
    ]
    columns = ["fault", "named by all three", "reason", "audits right, false, failed", "identical"]
    return (
        "# A faulty daemon\n\nMade by `python -m benchmarks.faults.faulty_daemons`. Times count "
        f"from the faulty node's first merge.\n\n{table(columns, rows)}"
    )


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.faults.faulty_daemons", description=__doc__
    )
    parser.add_argument("faults", nargs="+", choices=list(FAULTS))
    faults, stored = parser.parse_args().faults, read_json(RESULTS / "faulty_daemons")
    for fault in faults:
        stored[fault] = measure(fault)
        settings = {"spec": stored[fault].pop("spec")}
        write(RESULTS / "faulty_daemons", stored, report(stored), settings, fault)
    return not all(stored[f]["is_named_by_all"] and stored[f]["are_identical"] for f in faults)


if __name__ == "__main__":
    sys.exit(main())
