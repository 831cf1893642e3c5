"""Late completions of a node that serves while it merges, by policy.

    python -m benchmarks.pacing.serving             runs what is not stored yet, then reports
    python -m benchmarks.pacing.serving --seeds 0   only reports

Two real daemons merge a model of 10.7 M parameters over shaped links. One of them has a core to
itself and its children, and answers completions for a client on its machine. The learners add noise
in place of training. For one seed, all arms get the same requests and the same windows.

It needs root and an otherwise idle core. A seed is stored when all its arms have run. The gate is
measured only if `--gate` is given.
"""

import argparse
import asyncio
import json
import os
import random
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from statistics import median

import aiohttp
import psutil

from benchmarks.harness.reporting import machine, read_json, write_json, write_report
from benchmarks.lab import Rate, open_lab, why_not
from benchmarks.links.options import common_parser, noise_run, working_directory
from benchmarks.links.swarm import READY_S, STATUS_PORT, Member, Swarm, run_swarm
from benchmarks.pacing.arms import ARMS, SERVER, paced_by
from benchmarks.pacing.comparison import comparison
from benchmarks.pacing.loads import BURST_RATE, KINDS, SLACK_STEPS, STEPS_PER_PERIOD, Schedule
from p2pdiloco.pacing.completions import PROMPT_TOKEN_WEIGHT, TARGET_FACTOR
from p2pdiloco.spec import InnerSpec, ModelSpec, RunSpec, SyncSpec
from p2pdiloco_daemon.status.api_routes import COMPLETIONS_PATH
from p2pdiloco_daemon.status.view import JsonObject

FIRST_SEED = 1000
NEEDED_ARMS = ("random", "calibrated", "oracle")
SPAN_S = 120
"""About four merges. Spans are taken to be independent, since bursts and windows are shorter."""
STEP_S = 0.25
PROMPT_TOKENS, ANSWER_TOKENS = (4, 32), (2, 16)
ANSWER_TIMEOUT_S = 60.0
SYNC = SyncSpec(
    num_fragments=1,
    inner_steps=STEPS_PER_PERIOD,
    slack_steps=SLACK_STEPS,
    pacing="calibrated",
    quorum=2,
    wire="int8",
)
INNER = InnerSpec(batch_size=8)
"""Room for the tokens that a paced learner claims, which the screening would else refuse."""
_SETTING = ("load", "seconds", "warm_up", "mbit", "preset", "set")


@dataclass(frozen=True, slots=True)
class Question:
    at: float
    prompt: list[int]
    max_tokens: int


def questions(schedule: Schedule) -> Iterator[Question]:
    """A Poisson process at the schedule's rate, by thinning."""
    rng, at = random.Random(f"questions {schedule.seed}"), 0.0
    while (at := at + rng.expovariate(BURST_RATE)) < schedule.length_s:
        if rng.random() < schedule.rate(at) / BURST_RATE:
            prompt = list(rng.randbytes(rng.randint(*PROMPT_TOKENS)))
            yield Question(at, prompt, rng.randint(*ANSWER_TOKENS))


async def ask_all(schedule: Schedule, started: float) -> list[tuple[float, float | None]]:
    """Returns when each request was due, and its seconds per token; None if it failed."""
    async with (
        aiohttp.ClientSession(
            f"http://127.0.0.1:{STATUS_PORT}",
            connector=aiohttp.TCPConnector(limit=0),
            timeout=aiohttp.ClientTimeout(ANSWER_TIMEOUT_S),
            raise_for_status=True,
        ) as session,
        asyncio.TaskGroup() as tasks,
    ):
        asked = [
            (round(q.at, 2), tasks.create_task(_ask(session, q, started + q.at)))
            for q in questions(schedule)
        ]
    return [(at, task.result()) for at, task in asked]


async def _ask(session: aiohttp.ClientSession, question: Question, due: float) -> float | None:
    await asyncio.sleep(due - time.monotonic())
    body = {"prompt": question.prompt, "max_tokens": question.max_tokens, "seed": 0}
    try:
        async with session.post(COMPLETIONS_PATH, json=body) as response:
            usage = (await response.json())["usage"]
    except (aiohttp.ClientError, TimeoutError):
        return None
    tokens = max(1, usage["completion_tokens"]) + PROMPT_TOKEN_WEIGHT * usage["prompt_tokens"]
    return round(float((time.monotonic() - due) / tokens), 5)


def measure(arm: str, seed: int, draft: RunSpec, options: argparse.Namespace) -> JsonObject:
    print(f"seed {seed}, {arm}", flush=True)
    schedule = Schedule.drawn(options.load, seed, options.warm_up + options.seconds)

    async def script(swarm: Swarm) -> JsonObject:
        swarm.give_weights(hosts)
        server = await swarm.join(hosts[0], STEP_S, flags=("--rollouts",))
        await swarm.join(hosts[1], STEP_S)
        if not await swarm.until(lambda: _is_serving(server), READY_S):
            raise RuntimeError(f"the node does not serve after {READY_S:.0f} s")
        await swarm.release()
        _pin(server.host.process_ids(), cores[:1])
        _pin([os.getpid(), *hosts[1].process_ids(), *first.process_ids()], cores[1:])
        answers = await asyncio.to_thread(
            server.host.call, lambda: asyncio.run(ask_all(schedule, swarm.started))
        )
        for member in swarm.members:
            member.require_running()
        merged_at = [round(e["at"], 2) for e in server.probe.events("state", swarm.started)]
        return {
            "token_s": [token_s for at, token_s in answers if at >= options.warm_up],
            "asked_at": [at for at, _ in answers if at >= options.warm_up],
            "merged_at": [at for at in merged_at if options.warm_up <= at < schedule.length_s],
            "machine": machine(),
        }

    link, cores = Rate(up=options.mbit, down=options.mbit), sorted(os.sched_getaffinity(0))
    with (
        working_directory(f"{seed}-{arm}", options.keep) as directory,
        open_lab() as lab,
        paced_by(arm, schedule),
    ):
        first, hosts = lab.public("first"), [lab.public(name, link) for name in (SERVER, "peer")]
        try:
            return run_swarm(draft, first, directory, script)[1]
        finally:
            _pin([os.getpid()], cores)


async def _is_serving(member: Member) -> bool:
    if not member.probe.events("ready"):
        return False
    rollouts = (await member.status())["rollouts"]
    return bool(rollouts and rollouts["state"] == "serving")


def _pin(process_ids: Sequence[int], cores: Sequence[int]) -> None:
    for process_id in process_ids:
        for thread in psutil.Process(process_id).threads():
            with suppress(ProcessLookupError):  # it has just ended
                os.sched_setaffinity(thread.id, cores)


def late_percent(
    run: JsonObject, starts: Sequence[float], usual_s: float | None = None
) -> list[float]:
    """For each span, its late answers over the answers of a mean span. A failed one is late.

    Without `usual_s`, each span is judged by its own median, as a node judges by its recent one.
    That takes out the drift of a shared machine's speed between the arms."""
    spans: list[list[float | None]] = [[] for _ in starts]
    for at, token_s in zip(run["asked_at"], run["token_s"], strict=True):
        spans[bisect_right(starts, at) - 1].append(token_s)
    targets_s = [TARGET_FACTOR * (usual_s or _median(span)) for span in spans]
    late = [
        sum(s is None or s > target_s for s in span)
        for span, target_s in zip(spans, targets_s, strict=True)
    ]
    return [100 * num * len(starts) / len(run["token_s"]) for num in late]


def _median(token_s: Iterable[float | None]) -> float:
    """Of the answers that came."""
    return median([s for s in token_s if s is not None] or [0.0])


def _per_span(times: Sequence[float], starts: Sequence[float]) -> list[int]:
    counts = Counter(bisect_right(starts, at) for at in times)
    return [counts[1 + index] for index in range(len(starts))]


def spans_of(runs: Mapping[str, JsonObject], setting: JsonObject) -> JsonObject:
    """Reduces the arms of one seed to their late answers and merges in each span."""
    starts = [setting["warm_up"] + SPAN_S * n for n in range(int(setting["seconds"] // SPAN_S))]
    usual_s = _median(runs["random"]["token_s"])
    return {
        arm: {
            "late": late_percent(run, starts),
            "late_by_random": late_percent(run, starts, usual_s),
            "merges": _per_span(run["merged_at"], starts),
            "requests": len(run["token_s"]),
            "median_token_s": _median(run["token_s"]),
            "machine": run["machine"],
        }
        for arm, run in runs.items()
    }


def report(stored: JsonObject) -> str:
    """Compares the arms that all seeds have, span by span."""
    seeds = list(stored["seeds"].values())
    arms = [arm for arm in ARMS if all(arm in seed for seed in seeds)]
    late, late_by_random, merges = (
        {arm: [span for seed in seeds for span in seed[arm][key]] for arm in arms}
        for key in ("late", "late_by_random", "merges")
    )
    return (
        f"# Pacing a node's own completions, live\n\n{len(late['random'])} spans of {SPAN_S} s from"
        f" runs of `{json.dumps(stored['setting'])}`. Merges are per span. In brackets: 95 %"
        f" confidence, by a bootstrap over paired spans.\n\n## Late at {TARGET_FACTOR:g} times the"
        f" median of its own span\n\n{comparison(late, merges)}\n\n## Late at {TARGET_FACTOR:g}"
        " times the median of the random arm\n\nThe arms run one after the other, so this also"
        f" counts changes in the machine's speed.\n\n{comparison(late_by_random, merges)}"
    )


def _parser() -> argparse.ArgumentParser:
    parser = common_parser(__doc__, seconds=840)
    parser.add_argument("--warm-up", type=float, default=120, help="seconds that do not count")
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--gate", action="store_true", help="also measure the pressure gate")
    parser.add_argument("--load", choices=KINDS, default="wave")
    parser.add_argument("--mbit", type=float, default=50, help="of each link, each way")
    parser.add_argument("--preset", default="small", help="the model")
    return parser


def main() -> None:
    options = _parser().parse_args()
    path = options.output / "pacing" / f"serving_{options.load}"
    setting = {key: getattr(options, key) for key in _SETTING}
    stored = read_json(path) or {"setting": setting, "seeds": {}}
    arms = ARMS if options.gate else NEEDED_ARMS
    for seed in range(FIRST_SEED, FIRST_SEED + options.seeds):
        if stored["setting"] != setting:
            raise SystemExit(f"{path}.json has {stored['setting']}; repeat that, or give --output")
        if str(seed) not in stored["seeds"]:
            _require_lab()
            model = ModelSpec(preset=options.preset)
            draft = RunSpec(name="serving", model=model, inner=INNER, sync=SYNC)
            spec, order = noise_run(draft, options.set), random.Random(seed).sample(arms, len(arms))
            runs = {arm: measure(arm, seed, spec, options) for arm in order}
            stored["seeds"][str(seed)] = spans_of(runs, setting)
            write_json(path, stored, {"spec": spec, "options": options}, f"seed {seed}")
    if not stored["seeds"]:
        raise SystemExit(f"{path}.json has no run yet; give --seeds 1")
    write_report(path, report(stored))


def _require_lab() -> None:
    if reason := why_not():
        raise SystemExit(reason)
    if len(os.sched_getaffinity(0)) < 2:
        raise SystemExit("the serving node needs a core of its own; use a machine with two")


if __name__ == "__main__":
    main()
