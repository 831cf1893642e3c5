"""Does each of 24 real daemons contribute, when 20 of them are behind NATs?

    python -m benchmarks.links.crowd
    python -m benchmarks.links.crowd --max-contributors 8      merges in two stages

Of every six members one is public, three are behind ordinary NATs, and two are behind symmetric
NATs, through which no hole can be punched. The learners add noise to a small model.
"""

from benchmarks.lab import Host, Lab, Rate, open_lab
from benchmarks.links.options import common_parser, noise_run, working_directory
from benchmarks.links.report import store
from benchmarks.links.swarm import Swarm, run_swarm
from p2pdiloco.spec import ModelSpec, RunSpec
from p2pdiloco_daemon.status.view import JsonObject

KINDS = ("public", "nat", "symmetric", "nat", "symmetric", "nat")
HOME_LINK = Rate(up=5)
PUBLIC_LINK = Rate(up=100)
MODEL = ModelSpec(
    config={
        "model_type": "llama",
        "vocab_size": 256,
        "hidden_size": 64,
        "intermediate_size": 176,
        "num_hidden_layers": 3,
        "num_attention_heads": 2,
        "tie_word_embeddings": True,
    }
)


def main() -> None:
    parser = common_parser(__doc__, seconds=100)
    parser.add_argument("--nodes", type=int, default=24)
    parser.add_argument("--step-s", type=float, default=2.0, help="the pace")
    parser.add_argument("--max-contributors", type=int, help="of one merge")
    options = parser.parse_args()
    name = "crowd_two_stages" if options.max_contributors else "crowd"
    if options.max_contributors:
        options.set.append(f"limits.max_contributors={options.max_contributors}")
    draft = noise_run(RunSpec(name="crowd", model=MODEL), options.set)

    async def script(swarm: Swarm) -> JsonObject:
        await swarm.start(hosts, [options.step_s] * len(hosts))
        await swarm.run_until(options.seconds)
        return await swarm.summary()

    with working_directory(name, options.keep) as directory, open_lab() as lab:
        hosts = [_host(lab, i) for i in range(options.nodes)]
        _, result = run_swarm(draft, lab.public("first", PUBLIC_LINK), directory, script)
    store(name, result, draft, options)


def _host(lab: Lab, index: int) -> Host:
    kind = KINDS[index % len(KINDS)]
    if kind == "public":
        return lab.public(f"{kind}{index}", PUBLIC_LINK)
    return lab.behind_nat(f"{kind}{index}", HOME_LINK, symmetric=kind == "symmetric")


if __name__ == "__main__":
    main()
