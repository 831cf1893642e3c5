"""Unlike machines on unlike links: does each contribute, and do they beat the fastest alone?

    python -m benchmarks.links.mixed [--arms p2pdiloco reversed alone]

Four members train the 1 M model at speeds 1 : 1 : 3 : 10, with uplinks of 1, 5, 20 and 100 Mbit/s,
a round trip of 80 ms, and 1 % of the packets lost each way. In the arm `reversed` the fastest
member has the slowest uplink.
"""

import argparse

from benchmarks.lab import Rate, open_lab
from benchmarks.links.options import common_parser, new_run, working_directory
from benchmarks.links.report import store
from benchmarks.links.training import Workload, train_alone, train_together
from p2pdiloco.spec import DataSpec, InnerSpec, ModelSpec, RunSpec
from p2pdiloco_daemon.status.view import JsonObject

DRAFT = RunSpec(
    name="links",
    model=ModelSpec(preset="tiny"),
    data=DataSpec(sequence_length=256),
    inner=InnerSpec(batch_size=1),
)
STEPS_S = (3.0, 3.0, 1.0, 0.3)
UPLINKS_MBIT_S = {"p2pdiloco": (1, 5, 20, 100), "reversed": (100, 20, 5, 1)}
ROUND_TRIP_S = 0.08
LOSS = 0.01


def measure(arm: str, draft: RunSpec, options: argparse.Namespace) -> JsonObject:
    workload = Workload(draft)
    if arm == "alone":
        return train_alone(workload, min(STEPS_S), options.seconds)
    with working_directory(f"mixed_{arm}", options.keep) as directory, open_lab() as lab:
        first = lab.public("first")
        hosts = [lab.public(f"up-{mbit}mbit", Rate(up=mbit)) for mbit in UPLINKS_MBIT_S[arm]]
        lab.impair(ROUND_TRIP_S, LOSS)
        return train_together(workload, first, hosts, STEPS_S, options.seconds, directory)


def main() -> None:
    parser = common_parser(__doc__, seconds=150)
    arms = [*UPLINKS_MBIT_S, "alone"]
    parser.add_argument("--arms", nargs="+", choices=arms, default=["p2pdiloco", "alone"])
    options = parser.parse_args()
    draft = new_run(DRAFT, options.set)
    for arm in options.arms:
        store(f"mixed_{arm}", measure(arm, draft, options), draft, options)


if __name__ == "__main__":
    main()
