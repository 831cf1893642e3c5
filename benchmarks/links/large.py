"""How often is each fragment of a 135 M model merged over uplinks of 5 Mbit/s?

    python -m benchmarks.links.large

Four real daemons merge all weights of a model of SmolLM2-135M's shape. They hold the initial
weights beforehand, and their learners add noise in place of training.
"""

from benchmarks.lab import Rate, open_lab
from benchmarks.links.options import common_parser, noise_run, working_directory
from benchmarks.links.report import store
from benchmarks.links.swarm import Swarm, run_swarm
from p2pdiloco.spec import ModelSpec, RunSpec
from p2pdiloco_daemon.status.view import JsonObject

NUM_NODES = 4
LINK = Rate(up=5)
MODEL = ModelSpec(
    config={
        "model_type": "llama",
        "vocab_size": 49152,
        "hidden_size": 576,
        "intermediate_size": 1536,
        "num_hidden_layers": 30,
        "num_attention_heads": 9,
        "num_key_value_heads": 3,
        "tie_word_embeddings": True,
    }
)


def main() -> None:
    parser = common_parser(__doc__, seconds=180)
    parser.add_argument("--step-s", type=float, default=1.0, help="the pace")
    options = parser.parse_args()
    draft = noise_run(RunSpec(name="large", model=MODEL), options.set)

    async def script(swarm: Swarm) -> JsonObject:
        swarm.give_weights(hosts)
        await swarm.start(hosts, [options.step_s] * NUM_NODES)
        await swarm.run_until(options.seconds)
        return await swarm.summary()

    with working_directory("large", options.keep) as directory, open_lab() as lab:
        hosts = [lab.public(f"node{i}", LINK) for i in range(NUM_NODES)]
        _, result = run_swarm(draft, lab.public("first", LINK), directory, script)
    store("large", result, draft, options)


if __name__ == "__main__":
    main()
