"""Can a newcomer catch up with a running swarm when every link carries 5 Mbit/s each way?

    python -m benchmarks.links.joiner

Four real daemons merge the 10 M model, with learners that add noise in place of training. A fifth
joins later with only the invite. The run ends when its first tokens are merged, or --seconds after
it was started.
"""

from benchmarks.lab import Host, Rate, open_lab
from benchmarks.links.options import common_parser, noise_run, working_directory
from benchmarks.links.report import store
from benchmarks.links.swarm import Swarm, run_swarm
from p2pdiloco.spec import ModelSpec, RunSpec
from p2pdiloco_daemon.status.view import JsonObject

NUM_NODES = 4
MBIT_S = 5
LINK = Rate(up=MBIT_S, down=MBIT_S)
STEP_S = 1.0
HEAD_START_S = 30.0
FLOAT_BITS = 32


async def join_late(swarm: Swarm, host: Host, timeout_s: float) -> JsonObject:
    joined_s = swarm.seconds
    joiner, joined = await swarm.join(host, STEP_S), swarm.started + joined_s

    async def has_contributed() -> bool:
        return bool(joiner.probe.events("ready") and (await joiner.status())["tokens"]["merged"])

    is_merged = await swarm.until(has_contributed, timeout_s)
    waited_s = swarm.seconds - joined_s
    traffic, result = (await joiner.status())["traffic"], await swarm.summary()
    ready, size = joiner.probe.events("ready", joined), result["parameters"]
    merges = [merge for member in swarm.members for merge in member.probe.events("merge", joined)]
    del result["utilization"]  # the mean would count the time before the joiner came
    return result | {
        "wire_s": round(size * FLOAT_BITS / (MBIT_S * 1e6), 1),
        "first_step_s": round(ready[0]["at"], 1) if ready else None,
        "first_merged_s": round(waited_s, 1) if is_merged else None,
        "fetched_bytes": round(traffic["received_bytes"] / size, 3),
        "traffic": traffic["by_kind"],
        "merges_meanwhile": sum(merge["at"] > 0 for merge in merges),
    }


def main() -> None:
    options = common_parser(__doc__, seconds=240).parse_args()
    draft = noise_run(RunSpec(name="joiner", model=ModelSpec(preset="small")), options.set)

    async def script(swarm: Swarm) -> JsonObject:
        swarm.give_weights(hosts)
        await swarm.start(hosts, [STEP_S] * NUM_NODES)
        await swarm.run_until(HEAD_START_S)
        return await join_late(swarm, lab.public("joiner", LINK), options.seconds)

    with working_directory("joiner", options.keep) as directory, open_lab() as lab:
        hosts = [lab.public(f"node{i}", LINK) for i in range(NUM_NODES)]
        _, result = run_swarm(draft, lab.public("first", LINK), directory, script)
    store("joiner", result, draft, options)


if __name__ == "__main__":
    main()
