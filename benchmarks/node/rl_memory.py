"""The memory of one node that generates and learns with LoRA on a model of real size. Linux only.

    python -m benchmarks.node.rl_memory [--model NAME] [--steps 2] [-- OPTIONS OF join]

The run is that of `p2pdiloco demo --task rl` on this model: 48 short trajectories a step. A node
with the defaults takes `--steps` steps of it. Its memory is counted as in
`benchmarks.finetuning.real_size`, so a base that learner and worker both map counts once.

Longer trajectories take more where memory is free. So the report also gives the node's estimates
for the default length: the least with which it joins, and that of its fastest fit without a limit.
"""

import argparse
import re
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.finetuning.real_size import MODEL, SAMPLE_S, TIMEOUT_S, watching
from benchmarks.harness.daemons import NodeProcess, wait_until
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.harness.swarm import Swarm
from p2pdiloco.models.memory.fit import Device, Preferences
from p2pdiloco.models.memory.ladder import plan_fit, smallest_fit
from p2pdiloco.recipes.drafts import SEQUENCE_LENGTH
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import sha256_of
from p2pdiloco_daemon.owner.drafting.spec_file import write_draft
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.training.memory.estimates import node_bytes
from p2pdiloco_daemon.workflows.demo import reading

OUTPUT = RESULTS / "rl_memory"


def measure(work: Path, model: str, steps: int, options: list[str]) -> tuple[JsonObject, RunSpec]:
    write_draft(work / "run.toml", reading.reading_draft(model))
    reading.write_reading_task(work)
    peaks: dict[str, int] = {}
    with Swarm(work, spec=None, launcher=EXECUTED) as swarm:
        node = swarm.join("node", "--allow-code", sha256_of(work / reading.CODE_FILE), *options)
        with watching(peaks, node.name, node.process.pid):
            wait_until("the steps", lambda: _version(node) >= steps, TIMEOUT_S)
        status, spec = node.get(), swarm.first.spec
    [worker] = re.findall("the rollout worker generates (.*)", node.words())[-1:]
    found = {
        "model": model,
        "machine": machine(),
        "peak_bytes": peaks[node.name],
        "learner": status["learner"]["fit"]["words"],
        "worker": worker,
        "restarts": status["learner"]["restarts"] + status["rollouts"]["restarts"],
        "rewards": [reward for _step, reward in status["reward_curve"]],
        "estimates": {n: _estimates(spec, n) for n in (spec.data.sequence_length, SEQUENCE_LENGTH)},
    }
    return found, spec


def _version(node: NodeProcess) -> int:
    time.sleep(SAMPLE_S)
    if not node.is_alive:
        raise RuntimeError(f"the node has ended:\n{node.words()}")
    return max(node.versions(), default=0)


def _estimates(spec: RunSpec, length: int) -> list[int]:
    """Returns those of the smallest and the fastest fit in bf16, for this sequence length."""
    assert spec.genesis and spec.manifest and spec.footprint
    footprint = spec.footprint.model_copy(update={"example_tokens_max": length})
    manifest = spec.manifest.model_copy(update={"footprint": footprint})
    genesis = spec.genesis.model_copy(update={"manifest": manifest})
    data = spec.data.model_copy(update={"sequence_length": length})
    spec, wanted = spec.model_copy(update={"genesis": genesis, "data": data}), Preferences()
    fastest = plan_fit(spec, Device(sys.maxsize, "bf16", cpu_threads=1), wanted)
    return [node_bytes(spec, fit) for fit in (smallest_fit(spec, wanted), fastest)]


def report(found: JsonObject) -> str:
    rows = [[n, *(f"{each / 1e9:.2f}" for each in both)] for n, both in found["estimates"].items()]
    return (
        f"A node with {found['model']} and LoRA took {found['peak_bytes'] / 1e9:.2f} GB at its "
        f"peak, with {found['restarts']} restarts. The learner computed in "
        f"{found['learner']}, and the worker {found['worker']}.\n\n"
        + table(["sequence length", "least estimate, GB", "with the fastest fit, GB"], rows)
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("options", nargs="*", help="of the node, after --")
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--steps", type=int, default=2)
    parser.add_argument("--keep", type=Path, help="a new directory for the logs")
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    # /tmp is often a tmpfs, whose files are memory.
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir="/var/tmp") as scratch:
        work = (arguments.keep or Path(scratch) / "run").absolute()
        work.mkdir()
        found, spec = measure(work, arguments.model, arguments.steps, arguments.options)
    write(arguments.output, found, report(found), {"spec": spec, "options": arguments})


if __name__ == "__main__":
    main()
