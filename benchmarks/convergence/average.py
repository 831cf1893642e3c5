"""What a run without an end gains from the average of its recent models, and from a cool-down.

    python -m benchmarks.convergence.average

Two members train the small Llama of `benchmarks.worth` with the default settings, on the virtual
clock. The models are read from a member's directory, as `export` reads them.
"""

import copy
import tempfile
from pathlib import Path

from benchmarks.convergence.tasks_runs import LEARNERS, install, read
from benchmarks.convergence.worth_cells import JOBS, TOKENS_S
from benchmarks.harness.unsigned_run import with_layout_of
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.protocol.orders import Amendment
from p2pdiloco.recipes import with_defaults
from p2pdiloco_daemon.cli.finish import COOL_DOWN_SHARE
from p2pdiloco_daemon.export.checkpoint import current_model
from p2pdiloco_daemon.shell.node_shell import NodeShell
from p2pdiloco_daemon.shell.running_average import RunningAverage

JOB = JOBS["text"]
NAMES = LEARNERS[:2]
UPLINK_MBIT_S = 5000 * TOKENS_S / 1e6
LOOKS = (100_000, 300_000, 600_000, 1_000_000)
SEED = 1


def main() -> None:
    draft = with_defaults(JOB.workload.draft(SEED))
    model = JOB.workload.model(draft)
    spec = with_layout_of(model, draft)
    judge, *trainers = (
        JOB.workload.trainer(copy.deepcopy(model), spec, [name]) for name in (NAMES[0], *NAMES)
    )
    step_s = spec.inner.batch_size * JOB.example_tokens / TOKENS_S

    def loss(swarm: VirtualSwarm, newest: bool) -> str:
        _, anchors = current_model(swarm.spec, swarm.directory / NAMES[0], newest=newest)
        install(judge, [anchor.copy() for anchor in anchors])
        return f"{JOB.workload.score(judge.model)['loss']:.3f}"

    async def scenario(swarm: VirtualSwarm) -> None:
        for name, trainer in zip(NAMES, trainers, strict=True):
            swarm.start(Member(name, trainer, step_s, _keep_average, UPLINK_MBIT_S))
        await swarm.train(1)
        shell = swarm.shells[NAMES[0]]
        print("| merged tokens | newest | exported |\n| --- | --- | --- |")
        for tokens in LOOKS:
            while shell.node.strategy.tokens_merged < tokens:
                await swarm.train(1)
            print(f"| {tokens:,} | {loss(swarm, True)} | {loss(swarm, False)} |", flush=True)
        end = round((1 + COOL_DOWN_SHARE) * LOOKS[-1])
        shell.take_orders([swarm.order_log().issue(Amendment(end_tokens=end), 0, swarm.owner.sign)])
        while not shell.finished.is_set():
            await swarm.train(1)
        print(f"| {end:,}, cooled down | {loss(swarm, True)} | {loss(swarm, False)} |")

    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as directory:
        swarm = VirtualSwarm(Path(directory), spec, read(judge), SEED)
        swarm.play(lambda: scenario(swarm))


def _keep_average(shell: NodeShell) -> None:
    shell.start(RunningAverage(shell.node, shell.storage).run(), "averaging")


if __name__ == "__main__":
    main()
