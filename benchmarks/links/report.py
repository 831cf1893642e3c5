"""Writes `links.md` from the stored results, as each measurement does.

python -m benchmarks.links.report
"""

import argparse
from collections.abc import Iterator, Mapping
from pathlib import Path

from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write_json
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.status.view import JsonObject

Rows = Mapping[str, JsonObject]

INTRODUCTION = """\
# Slow links, unlike machines and crowds

Real daemons run in network namespaces on one machine, with the settings that each result in
`links/` names. Each arm is one run. Steps are paced: a learner sleeps for the rest of a fixed step
time. Nobody steps before the clock starts, and nobody evaluates until it has stopped.

| Figure | Meaning |
| --- | --- |
| loss | Held-out nats per byte of the merged model, as the first member held it. |
| tokens merged | Of the tokens whose fate was decided. The others were *pending* at the end. |
| utilization | Steps times the pace, as a share of the time. |
| overruns | Steps that took longer than the pace, because the cores were busy. |
| identical | Versions of fragments with the same bits on all members that held them. |
| longest interval | Between merges, for each fragment. The run's start and end count as merges. |
| CPU | The use of all the machine's cores during the run. |"""

_FIGURES = {
    "inner": ("inner optimizer", ""),
    "loss": ("final loss", ""),
    "step_s": ("step, s", "g"),
    "seconds": ("run, s", ".0f"),
    "contributing": ("members merged", ""),
    "merged_share": ("tokens merged", ".1%"),
    "pending_share": ("pending", ".0%"),
    "contribution_bytes": ("contribution, bytes per parameter", ".3f"),
    "merge_bytes": ("merge, bytes per parameter", ".3f"),
    "sent_mb": ("sent with uplink probes, MB", ".1f"),
    "utilization": ("utilization", ".0%"),
    "overrun_share": ("overruns", ".1%"),
    "identical": ("identical", ""),
    "merges": ("merges of each fragment", ""),
    "group_merges": ("merges of groups", ""),
    "longest_intervals_s": ("longest interval, s", ""),
    "fetched_bytes": ("joiner: bytes fetched per parameter", ".2f"),
    "wire_s": ("joiner: wire time of float32 weights, s", ".0f"),
    "first_step_s": ("joiner: first step, s", ".0f"),
    "first_merged_s": ("joiner: first tokens merged, s", ".0f"),
    "merges_meanwhile": ("merges meanwhile", ""),
    "cpu_share": ("CPU", ".0%"),
    "settings": ("set by hand", ""),
}
"""The label and format of each figure."""

_SWARMS = {
    "mixed": (
        "Unlike machines",
        "1 M parameters, a round trip of 80 ms, and 1 % of the packets lost each way.",
        {
            "mixed_p2pdiloco": "swarm",
            "mixed_reversed": "swarm, uplinks reversed",
            "mixed_alone": "fastest member alone",
        },
    ),
    "large": (
        "135 M parameters",
        "All weights, over uplinks of 5 Mbit/s. Learners add noise in place of training.",
        {"large": "swarm"},
    ),
    "crowd": (
        "A crowd behind NATs",
        "Uplinks carry 5 Mbit/s behind NATs, else 100. Learners add noise to 0.17 M parameters.",
        {"crowd": "one stage", "crowd_two_stages": "two stages"},
    ),
    "joiner": (
        "A late joiner",
        "All links carry 5 Mbit/s each way. Learners add noise to 10 M parameters.",
        {"joiner": "swarm"},
    ),
}
"""The title, conditions and results of each module."""


def store(name: str, result: JsonObject, spec: RunSpec, options: argparse.Namespace) -> None:
    """Stores one arm, rewrites the report, and prints the section that has changed."""
    figures = {**machine(), "settings": options.set, **result}
    write_json(options.output / "links" / name, figures, {"spec": spec, "options": options})
    for prefix, section in write_report(options.output).items():
        if name.startswith(prefix):
            print(section, flush=True)


def write_report(output: Path) -> dict[str, str]:
    """Returns the sections, by the prefix of their results' names."""
    results = {path.stem: read_json(path) for path in output.glob("links/*.json")}
    sections = {module: "\n\n".join(_swarm(module, results)) for module in _SWARMS}
    (output / "links.md").write_text("\n\n".join([INTRODUCTION, *sections.values()]) + "\n")
    return sections


def _swarm(module: str, results: Rows) -> Iterator[str]:
    title, conditions, labels = _SWARMS[module]
    arms = {label: results[name] for name, label in labels.items() if name in results}
    yield f"## {title}"
    yield f"{conditions} `python -m {__package__}.{module}`"
    yield _comparison(arms)
    for label, result in arms.items():
        if members := result.get("members"):
            keys = [key for key in _FIGURES if key in members[0]]
            rows = [[member["name"], *(_cell(member, key) for key in keys)] for member in members]
            yield table([f"member ({label})", *(_FIGURES[key][0] for key in keys)], rows)


def _comparison(arms: Rows) -> str:
    """A table with a column for each arm."""
    if not arms:
        return "Not measured."
    results = [result | _in_words(result) for result in arms.values()]
    keys = [key for key in _FIGURES if any(key in result for result in results)]
    rows = [[_FIGURES[key][0], *(_cell(result, key) for result in results)] for key in keys]
    return table(["figure", *arms], rows)


def _in_words(result: JsonObject) -> dict[str, str]:
    words = {}
    if "curve" in result:
        inner, (seconds, loss) = result["spec"]["inner"], result["curve"][-1]
        muon = "Muon and " if inner.get("optimizer") == "muon" else ""
        words["inner"] = f"{muon}AdamW {inner['learning_rate']:g}"
        words["loss"] = f"{loss:.3f} at {seconds:.0f} s"
    if "versions_compared" in result:
        words["identical"] = f"{result['versions_identical']} of {result['versions_compared']}"
    if members := result.get("members"):
        words["contributing"] = f"{sum(bool(m['merged_share']) for m in members)} of {len(members)}"
    return words


def _cell(result: JsonObject, key: str) -> str:
    value = result.get(key)
    if isinstance(value, list):
        return ", ".join(map(str, value)) or "-"
    return "-" if value is None else format(value, _FIGURES[key][1])


if __name__ == "__main__":
    print(*write_report(RESULTS).values(), sep="\n\n")
