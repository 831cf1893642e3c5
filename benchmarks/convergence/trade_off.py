"""What does waiting for Mix2 buy on a slow link, and how does Factored Gossip compare with DiLoCo?

    python -m benchmarks.convergence.trade_off                     all that is not stored yet
    python -m benchmarks.convergence.trade_off 0% 30% --seeds 1 --failing 0
    python -m benchmarks.convergence.trade_off --report            only the tables and the plot

Four members train the text model of `benchmarks.worth` for 60 s on a virtual clock, with the
daemon's own code, and uplinks of 250 bits per trained token. Their rates decay with the clock. The
arms are `factored` with the settings of a new run and four values of `sync.mix2_wait_share`, and
`diloco`, which merges whatever arrives. `DiLoCo-all` has the same settings, but needs all four
contributions, as an all-reduce does. All run again with 30 % of their payloads lost in transit,
which the nodes may ask for again. Seeds 1 to 3 are reported. A run that is stored is not repeated.

    utilization     the share of the time in which the learners train
    disagreement    the Euclidean distance between the members' starts of a round, as a mean over
                    pairs, and over the rounds after the first quarter of the time
    loss            the held-out loss of the state that each member holds after 60 s, as a mean over
                    the members; there is no last mix

DiLoCo may use every codec of `factored`. It is tuned first, on seed 0 and without failures, one
setting after the other. The settings of `factored` are not tuned, but its answer to a lost vector
was chosen among three on seed 0.

The trade-off holds if the means of utilization and disagreement both fall with each larger share.
An arm beats DiLoCo if its loss is lower on every seed. It is more robust if failures raise its loss
by less than DiLoCo's on every seed.
"""

import argparse
import fcntl
import gc
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from benchmarks.convergence.trade_off_report import DILOCO, DILOCO_ALL, name_of, write_report
from benchmarks.convergence.trade_off_runs import Conditions, spec_of, train
from benchmarks.convergence.workloads import LEARNERS
from benchmarks.convergence.worth_cells import CELLS, TUNING_SEED
from benchmarks.harness.reporting import RESULTS, commit, read_json, write_json

Keys = dict[str, Any]
"""Keys of the spec, such as "sync.wire", with their values."""

SEEDS = (1, 2, 3)
GC_THRESHOLD = 50_000
"""Nodes allocate much, and each full collection would go through all objects of torch."""
CONDITIONS = Conditions(seconds=60, uplink_mbit_s=CELLS["factored"].uplink_mbit_s)
FAILING_PERCENT = (0, 30)
FACTORED: dict[str, Keys] = {
    f"{share:.0%}": {"sync.strategy": "factored", "sync.mix2_wait_share": share}
    for share in (0.0, 0.02, 0.1, 0.3)
}
ARMS = (*FACTORED, DILOCO, DILOCO_ALL)

DILOCO_START: Keys = {
    "sync.strategy": "diloco",
    "sync.num_fragments": 1,
    "sync.inner_steps": 16,
    "sync.wire": "sparse",
    "sync.density": 1 / 16,
    "sync.merge": "senders",
    "sync.error_decay": 0.97,
    "sync.error_lookahead": 0.5,
    "outer.learning_rate": 0.7,
    "outer.momentum": 0.0,
    "inner.learning_rate": 0.012,
    "inner.muon_learning_rate": 0.024,
    "security.robust": False,
}
"""The constants of sparse rounds that are not scaled, and about the inner rates to which gossip is
scaled here. Like gossip, it spends nothing on audits."""

DILOCO_AXES: tuple[tuple[Keys, ...], ...] = (
    tuple({"sync.inner_steps": steps} for steps in (4, 8, 16, 32, 64)),
    (
        *({"sync.wire": "sparse", "sync.density": 1 / each} for each in (128, 64, 32, 16, 8, 4)),
        *({"sync.wire": wire, "sync.density": 1 / 4} for wire in ("int4", "int8")),
    ),
    tuple({"outer.learning_rate": rate} for rate in (0.35, 0.5, 0.7, 1.0, 1.4)),
    tuple({"outer.momentum": momentum} for momentum in (0.0, 0.3, 0.6, 0.9)),
    tuple(
        {"inner.learning_rate": rate, "inner.muon_learning_rate": 2 * rate}
        for rate in (0.004, 0.006, 0.008, 0.012, 0.018, 0.027)
    ),
    tuple({"sync.merge": rule} for rule in ("senders", "mean")),
)
"""The values that the tuning may choose, each axis in order."""


def tuned(start: Keys, axes: Sequence[Sequence[Keys]], loss_of: Callable[[Keys], float]) -> Keys:
    """Follows each axis in turn, up or else down, for as long as the loss falls."""
    best = start
    for axis in axes:
        place = next(i for i, keys in enumerate(axis) if keys.items() <= best.items())
        for onward in (axis[place + 1 :], axis[:place][::-1]):
            before = best
            for keys in onward:
                if loss_of(best) <= loss_of(best | keys):
                    break
                best = best | keys
            if best != before:
                break
    return best


def measured(output: Path, name: str, keys: Keys, conditions: Conditions, seed: int) -> float:
    """Returns the loss of a run, which is made unless it is stored. Several processes may fill one
    file."""
    if found := read_json(output).get(name, {}).get(str(seed)):
        return float(found["loss"])
    spec = spec_of(keys, conditions, seed)
    begun = time.process_time()
    result = {"commit": commit()} | train(spec, conditions)
    result["cpu_s"] = round(time.process_time() - begun)
    print(name, seed, result, flush=True)
    with Path(__file__).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        stored = read_json(output)
        stored.setdefault(name, {})[str(seed)] = result
        write_json(output, stored, {"spec": spec, "conditions": conditions}, f"{name}, seed {seed}")
        write_report(output, ARMS, FAILING_PERCENT)
    return float(result["loss"])


def _keys_of(arm: str, output: Path) -> Keys:
    if arm in FACTORED:
        return FACTORED[arm]
    keys = _tuned_diloco(output)
    return keys | {"sync.quorum": len(LEARNERS)} if arm == DILOCO_ALL else keys


def _tuned_diloco(output: Path) -> Keys:
    def loss_of(keys: Keys) -> float:
        return measured(output, _tuning_name(keys), keys, CONDITIONS, TUNING_SEED)

    return tuned(DILOCO_START, DILOCO_AXES, loss_of)


def _tuning_name(keys: Mapping[str, Any]) -> str:
    varied = [key for axis in DILOCO_AXES for key in axis[0]]
    return ", ".join(f"{key} {keys[key]}" for key in varied)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.convergence.trade_off",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "arms", nargs="*", metavar="ARM", help="0%%, 2%%, 10%%, 30%%, DiLoCo or DiLoCo-all"
    )
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument(
        "--failing",
        nargs="+",
        type=int,
        choices=FAILING_PERCENT,
        default=FAILING_PERCENT,
        help="the percentage of the payloads that is lost",
    )
    parser.add_argument("--report", action="store_true", help="only write what is stored")
    parser.add_argument("--output", type=Path, default=RESULTS / "trade_off")
    arguments = parser.parse_args()
    if unknown := set(arguments.arms) - set(ARMS):
        parser.error(f"there is no arm {min(unknown)}; choose from {', '.join(ARMS)}")
    return arguments


def main() -> None:
    arguments = _arguments()
    output = arguments.output
    if arguments.report:
        write_report(output, ARMS, FAILING_PERCENT)
        return
    torch.set_num_threads(1)
    gc.set_threshold(GC_THRESHOLD)
    for seed in arguments.seeds:
        for percent in arguments.failing:
            conditions = replace(CONDITIONS, failing_share=percent / 100)
            for arm in arguments.arms or ARMS:
                keys = _keys_of(arm, output)
                measured(output, name_of(arm, percent), keys, conditions, seed)


if __name__ == "__main__":
    main()
