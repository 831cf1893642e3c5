"""The memory of a whole node per parameter in full fine-tuning.

    python -m benchmarks.node.memory [--baseline CHECKOUT] [--model 30M]

Two real nodes fetch a model, train it and merge. A step has 16 tokens, so activations hardly count.
A node's memory is the proportional set size (PSS) of all of its processes, with their shared memory
counted in full. The median with a tiny model is subtracted as the fixed cost. Page cache that no
process maps is not counted: the kernel reclaims it. Linux only.
"""

import argparse
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median

import psutil

from benchmarks.harness.daemons import NodeProcess
from benchmarks.harness.launchers import Executed
from benchmarks.harness.reporting import REPOSITORY, RESULTS, machine, table, write
from benchmarks.harness.swarm import Swarm
from p2pdiloco.models.fit import Fit
from p2pdiloco_daemon.limits.estimates import node_bytes
from p2pdiloco_daemon.status.view import JsonObject

OUTPUT = RESULTS / "node_memory"
SAMPLE_S = 0.25
TIMEOUT_S = 900.0
NUM_MERGES = 12
"""Two of each fragment. The second half counts as steady."""

SHAPES = {"tiny": (256, 48, 2), "30M": (16384, 384, 15), "135M": (49152, 576, 30)}
"""Vocabulary, width and layers; the last is SmolLM2-135M."""

SPEC = """
name = "node-memory"
[model.config]
model_type = "llama"
vocab_size = {vocabulary}
hidden_size = {width}
intermediate_size = {inner}
num_hidden_layers = {layers}
num_attention_heads = {heads}
num_key_value_heads = {groups}
tie_word_embeddings = true
[data]
source = "files"
paths = ["{text}"]
sequence_length = 16
[inner]
batch_size = 1
learning_rate = 1e-4
[sync]
inner_steps = 6
quorum = 2
wire = "int8"
"""


def measure(checkout: Path, model: str) -> JsonObject:
    """The larger of two nodes that run the code in `checkout`."""
    packages = os.pathsep.join(str(checkout / each) for each in (".", "daemon", "bootstrap"))
    launcher = Executed(("env", "-C", str(checkout), f"PYTHONPATH={packages}"))
    # /tmp is often a tmpfs, whose files are memory.
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir="/var/tmp") as name:
        root = Path(name)
        _write_spec(root, model)
        with ThreadPoolExecutor() as threads, Swarm(root, spec=None, launcher=launcher) as swarm:
            watch = partial(_watch, until_checkpoint=model != "tiny")
            found = list(threads.map(watch, map(swarm.join, "ab"), timeout=TIMEOUT_S))
            spec = swarm.first.spec
    assert spec.genesis
    return {key: max(each[key] for each in found) for key in found[0]} | {
        "spec": spec,
        "num_parameters": spec.genesis.num_parameters,
        "estimated_bytes": node_bytes(spec, Fit("float32", 1)),
    }


def _write_spec(root: Path, model: str) -> None:
    vocabulary, width, layers = SHAPES[model]
    heads, text = max(3, width // 64), root / "text.txt"
    text.write_text("".join(f"{n} times {n} is {n * n}.\n" for n in range(8000)))
    shape = {"inner": width * 8 // 3, "heads": heads, "groups": heads // 3}
    spec = SPEC.format(vocabulary=vocabulary, width=width, layers=layers, text=text, **shape)
    (root / "run.toml").write_text(spec)


def _watch(node: NodeProcess, until_checkpoint: bool) -> JsonObject:
    checkpoint = node.directory / "inner.safetensors"
    samples: list[tuple[int, int]] = []
    steady: list[tuple[int, int]] = []
    status: JsonObject = {"merges_total": 0}
    while status["merges_total"] < NUM_MERGES or (until_checkpoint and not checkpoint.exists()):
        time.sleep(SAMPLE_S)
        status = node.status() or status
        log = node.words()
        if not node.is_alive or "the learner stopped" in log:
            raise RuntimeError(f"a node has failed:\n{log}")
        samples.append(_sample(node.daemon()))
        if status["merges_total"] >= NUM_MERGES // 2:
            steady.append(samples[-1])
    return {
        "peak_bytes": max(map(sum, samples)),
        "steady_bytes": int(median(map(sum, steady))),
        "learner_steady_bytes": int(median(learner for learner, _ in steady)),
        "rest_steady_bytes": int(median(rest for _, rest in steady)),
        "learner_peak_bytes": max(learner for learner, _ in samples),
        "rest_peak_bytes": max(rest for _, rest in samples),
        "num_merges": status["merges_total"],
        "daemon_cpu_s": round(sum(node.daemon().cpu_times()[:2]), 1),
    }


def _sample(daemon: psutil.Process) -> tuple[int, int]:
    """The bytes of the learner, and of all else including the shared memory."""
    learner, rest = 0, _shared_bytes(daemon.pid)
    for process in (daemon, *daemon.children(recursive=True)):
        with suppress(psutil.Error, OSError):  # it has just ended
            if "learner.process" in " ".join(process.cmdline()):
                learner += _unshared_bytes(process.pid)
            else:
                rest += _unshared_bytes(process.pid)
    return learner, rest


def _unshared_bytes(pid: int) -> int:
    rows = map(str.split, Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines())
    return 1024 * sum(int(row[1]) for row in rows if row[0] in ("Pss_Anon:", "Pss_File:"))


def _shared_bytes(pid: int) -> int:
    files = {}
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):  # it was just closed
            if os.readlink(link).startswith("/memfd:"):
                found = link.stat()
                files[found.st_ino] = 512 * found.st_blocks
    return sum(files.values())


def report(result: JsonObject) -> str:
    ours = result["versions"]["this version"]["model"]
    columns = ["", "peak", "steady", "learner's peak", "peak of the rest"]
    columns += ["peak with the fixed cost", "peak, GB", "fixed cost, GB"]
    rows = [[name, *_cells(**runs)] for name, runs in result["versions"].items()]
    return (
        f"Bytes per parameter of one node of two, {ours['num_parameters'] / 1e6:.1f} M parameters, "
        f"6 fragments, int8, from its start through {NUM_MERGES} merges and an inner checkpoint; "
        f"{result['cpus']} cores, load average {result['load_average']}. "
        "The first four columns are without the fixed cost, "
        "which is a node with a tiny model. Unmapped page cache is not counted.\n\n"
        f"{table(columns, rows)}\n\n"
        f"Before it downloads, this version estimates {ours['estimated_bytes'] / 1e9:.2f} GB."
    )


def _cells(tiny: JsonObject, model: JsonObject) -> list[str]:
    keys = ("peak_bytes", "steady_bytes", "learner_peak_bytes", "rest_peak_bytes")
    amounts = [
        *(model[key] - tiny[key.replace("peak", "steady")] for key in keys),
        model["peak_bytes"],
    ]
    cells = [f"{amount / model['num_parameters']:.1f}" for amount in amounts]
    return cells + [f"{each / 1e9:.2f}" for each in (model["peak_bytes"], tiny["steady_bytes"])]


def main() -> None:
    parser = argparse.ArgumentParser(description="The memory of a whole node per parameter.")
    parser.add_argument("--baseline", type=Path, help="a checkout to compare with")
    parser.add_argument("--model", choices=("30M", "135M"), default="135M")
    arguments = parser.parse_args()
    checkouts = {"this version": REPOSITORY}
    if arguments.baseline:
        checkouts[arguments.baseline.resolve().name] = arguments.baseline.resolve()
    models = {"tiny": "tiny", "model": arguments.model}
    versions = {
        name: {key: measure(checkout, model) for key, model in models.items()}
        for name, checkout in checkouts.items()
    }
    result = {**machine(), "versions": versions}
    specs = {
        f"{name}, {key}": run.pop("spec")
        for name, runs in versions.items()
        for key, run in runs.items()
    }
    write(OUTPUT, result, report(result), specs)


if __name__ == "__main__":
    main()
