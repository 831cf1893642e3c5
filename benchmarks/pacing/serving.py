"""Late completions of a node that serves under bursts while it merges, by policy.

    python -m benchmarks.pacing.serving              measures, and stores each round as it ends
    python -m benchmarks.pacing.serving --rounds 0   only reports
    python -m benchmarks.pacing.serving --resume     keeps the stored rounds, and measures the rest

Two real daemons of a new run merge a model of 10.7 M parameters over shaped links. One of them has
a core to itself and its children, and answers completions for a client on its machine. The learners
add noise in place of training. After a warm-up, which fixes the latency target, the serving node
changes its policy from block to block. The requests of a round's blocks have the same times and
lengths.

The arms are `calibrated`, `fixed` and `random`. A delay makes merges rarer, so the last two take
the mean of the delays of `calibrated`, or draw one of them, and thus merge about as often.

The analysis is fixed beforehand. There are 48 rounds, and none is left out. A block's figure is its
late or failed answers, as a percentage of a mean block's requests. If a baseline has merged more
often than `calibrated`, its figures are scaled down by that ratio; they are never scaled up. The
gain is shown if the 95 % Student's t interval of the differences within rounds lies above 0 for
both baselines.

It needs root and two otherwise idle cores for 1.6 hours, and replaces the stored result. A resumed
run has a new warm-up and so a target of its own, which the three arms of a round always share.
"""

import argparse
import asyncio
import json
import os
import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean, median

import aiohttp
import psutil

from benchmarks.harness.intervals import Interval, t_interval
from benchmarks.harness.network.lab import Rate, open_lab, why_not
from benchmarks.harness.reporting import WHOLE, machine, read_json, table, write_json, write_report
from benchmarks.links.options import common_parser, noise_run, working_directory
from benchmarks.links.swarm import READY_S, RECORDED, STATUS_PORT, Member, Swarm, run_swarm
from benchmarks.pacing.arms import ARMS, BLOCKS, BLOCKS_FILE, SERVER, Block, blocks_of
from benchmarks.pacing.loads import BURST_RATE
from p2pdiloco.pacing.completions import PROMPT_TOKEN_WEIGHT
from p2pdiloco.spec import InnerSpec, ModelSpec, RunSpec, SyncSpec
from p2pdiloco_daemon.status.api_routes import COMPLETIONS_PATH
from p2pdiloco_daemon.status.view import JsonObject

INTERLEAVED = replace(RECORDED, within="benchmarks.pacing.arms:interleaved")
CALIBRATED = "calibrated"
ROUNDS = 48
"""They find a gain of 9 points with a power of about 80 %, judging by a pilot of 12 rounds."""
STEP_S = 0.25
PROMPT_TOKENS, ANSWER_TOKENS = (4, 32), (2, 16)
ANSWER_TIMEOUT_S = 60.0
SYNC = SyncSpec(num_fragments=1, inner_steps=48, slack_steps=44, pacing="calibrated", quorum=2)
"""The window outlasts a burst. A longer period has too few merges for a comparison this short."""
INNER = InnerSpec(batch_size=8)
"""Room for the tokens that a paced learner claims, which the screening would else refuse."""

type Answers = list[float | None]
"""The seconds per token of a block's requests; None for one that failed."""


@dataclass(frozen=True, slots=True)
class Question:
    at: float
    prompt: list[int]
    max_tokens: int
    seed: int


def questions_of(block: Block) -> Iterator[Question]:
    """Yields a Poisson process at the load's rate, by thinning. The times and lengths depend on the
    load alone. Each arm has its own texts and seeds, so that none reuses another's cache or drafts.
    """
    schedule = block.load
    rng = random.Random(f"questions {schedule.seed}")
    texts = random.Random(f"{block.arm} {schedule.seed}")
    at = 0.0
    while (at := at + rng.expovariate(BURST_RATE)) < schedule.length_s:
        if rng.random() < schedule.rate(at) / BURST_RATE:
            prompt = list(texts.randbytes(rng.randint(*PROMPT_TOKENS)))
            yield Question(at, prompt, rng.randint(*ANSWER_TOKENS), texts.getrandbits(32))


async def ask_all(
    blocks: Sequence[Block],
    started: float,
    on_block: Callable[[Block, Answers], None],
) -> None:
    """Sends each request when it is due, and calls `on_block` in a thread as each block ends."""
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
            [tasks.create_task(_ask(session, q, started + b.start + q.at)) for q in questions_of(b)]
            for b in blocks
        ]
        for block, answers in zip(blocks, asked, strict=True):
            await asyncio.sleep(started + block.end - time.monotonic())
            await asyncio.to_thread(on_block, block, [await answer for answer in answers])


async def _ask(session: aiohttp.ClientSession, question: Question, due: float) -> float | None:
    await asyncio.sleep(due - time.monotonic())
    body = {"prompt": question.prompt, "max_tokens": question.max_tokens, "seed": question.seed}
    try:
        async with session.post(COMPLETIONS_PATH, json=body) as response:
            usage = (await response.json())["usage"]
    except aiohttp.ClientError, TimeoutError:
        return None
    tokens = max(1, usage["completion_tokens"]) + PROMPT_TOKEN_WEIGHT * usage["prompt_tokens"]
    return round(float((time.monotonic() - due) / tokens), 5)


def measure(spec: RunSpec, options: argparse.Namespace, path: Path) -> None:
    earlier = read_json(path).get("blocks", []) if options.resume else []
    num_done = len(earlier) // len(ARMS)
    if num_done >= options.rounds:
        return
    blocks = blocks_of(options.seed, options.rounds, options.bursts, options.warm_up, num_done)
    stored: JsonObject = {"note": options.note, "blocks": earlier[: num_done * len(ARMS)]}
    part = f"from round {num_done + 1}" if num_done else WHOLE

    async def script(swarm: Swarm) -> JsonObject:
        def on_block(block: Block, answers: Answers) -> None:
            for member in swarm.members:
                member.require_running()
            with (directory / "answers.jsonl").open("a") as file:
                file.write(json.dumps(answers) + "\n")
            if block is not blocks[0]:
                stored["target_s"] = target_s = server.probe.events("target")[0]["token_s"]
                merged_at = [each["at"] for each in server.probe.events("state", swarm.started)]
                stored["blocks"].append(summary(block, answers, target_s, merged_at) | machine())
                write_json(path, stored, {"spec": spec, "options": options}, part)
                print(stored["blocks"][-1], flush=True)

        swarm.give_weights(hosts)
        server = await swarm.join(hosts[0], STEP_S, flags=("--serve",))
        await swarm.join(hosts[1], STEP_S)
        if not await swarm.until(lambda: is_serving(server), READY_S):
            raise RuntimeError(f"the node does not serve after {READY_S:.0f} s")
        await swarm.release()
        pin(server.host.process_ids(), cores[:1])
        pin([os.getpid(), *hosts[1].process_ids(), *first.process_ids()], cores[1:])
        await asyncio.to_thread(
            server.host.call, lambda: asyncio.run(ask_all(blocks, swarm.started, on_block))
        )
        return {"statuses": await swarm.statuses()}

    link, cores = Rate(up=options.mbit, down=options.mbit), sorted(os.sched_getaffinity(0))
    with working_directory("serving", options.keep) as directory, open_lab() as lab:
        (directory / BLOCKS_FILE).write_bytes(BLOCKS.dump_json(blocks))
        first, hosts = lab.public("first"), [lab.public(name, link) for name in (SERVER, "peer")]
        run_swarm(spec, first, directory, script, INTERLEAVED)


async def is_serving(member: Member) -> bool:
    if not member.probe.events("ready"):
        return False
    rollouts = (await member.status())["rollouts"]
    return bool(rollouts and rollouts["state"] == "serving")


def pin(process_ids: Sequence[int], cores: Sequence[int]) -> None:
    for process_id in process_ids:
        for thread in psutil.Process(process_id).threads():
            with suppress(ProcessLookupError):  # it has just ended
                os.sched_setaffinity(thread.id, cores)


def summary(
    block: Block, answers: Answers, target_s: float, merged_at: Sequence[float]
) -> JsonObject:
    """Counts a block's late answers and its merges. A failed answer is late."""
    came = [token_s for token_s in answers if token_s is not None]
    return {
        "arm": block.arm,
        "seconds": round(block.load.length_s, 1),
        "target_s": target_s,
        "requests": len(answers),
        "failed": len(answers) - len(came),
        "late": len(answers) - sum(token_s <= target_s for token_s in came),
        "median_token_s": median(came or [0.0]),
        "merges": sum(block.start <= at < block.end for at in merged_at),
    }


def report(stored: JsonObject) -> str:
    """Compares the stored arms round by round, as the module's docstring lays down."""
    arms = sorted({block["arm"] for block in stored["blocks"]})
    num_rounds = len(stored["blocks"]) // len(arms)
    blocks = stored["blocks"][: num_rounds * len(arms)]
    requests = fmean(block["requests"] for block in blocks)
    seconds = fmean(block["seconds"] for block in blocks)
    by_arm = {arm: [block for block in blocks if block["arm"] == arm] for arm in arms}
    late = {arm: [100 * b["late"] / requests for b in own] for arm, own in by_arm.items()}
    merges = {arm: sum(b["merges"] for b in own) for arm, own in by_arm.items()}
    gains = {arm: _gain_over(arm, late, merges) for arm in arms if arm != CALIBRATED}
    cells = {arm: "{:.1f} ({:.1f} to {:.1f})".format(*gain) for arm, gain in gains.items()}
    rows = [(arm, merges[arm], f"{fmean(late[arm]):.1f}", cells.get(arm, "")) for arm in arms]
    columns = ("policy", "merges", "late, %", "points that `calibrated` saves at equal merges")
    target_s = fmean(block.get("target_s", stored["target_s"]) for block in blocks)
    introduction = (
        f"{num_rounds} rounds of a block for each policy. A mean block has {seconds:.0f} s and"
        f" {requests:.0f} requests. An answer is late after {1e3 * target_s:.1f} ms a"
        " token, the node's own target at the end of the warm-up. In brackets is the 95 % interval"
        f" of the paired differences, by Student's t. {stored['note']}"
    )
    title = "# Pacing a node's own completions under bursts, live"
    parts = (title, introduction.rstrip(), table(columns, rows), _verdict(gains, num_rounds))
    return "\n\n".join(parts)


def _gain_over(
    baseline: str, late: Mapping[str, Sequence[float]], merges: Mapping[str, int]
) -> Interval:
    is_busier = merges[baseline] > merges[CALIBRATED]
    scale = merges[CALIBRATED] / merges[baseline] if is_busier else 1.0
    pairs = zip(late[baseline], late[CALIBRATED], strict=True)
    return t_interval([scale * theirs - ours for theirs, ours in pairs])


def _verdict(gains: Mapping[str, Interval], num_rounds: int) -> str:
    if num_rounds != ROUNDS:
        return f"A gain is not shown: the analysis is fixed for {ROUNDS} rounds."
    unbeaten = [f"`{arm}`" for arm, (_, lowest, _) in gains.items() if lowest <= 0]
    if unbeaten:
        return f"A gain is not shown: `calibrated` does not clearly beat {' or '.join(unbeaten)}."
    return "The gain is shown: both intervals lie above 0."


def _parser() -> argparse.ArgumentParser:
    parser = common_parser(__doc__, seconds=None)
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="six have every order of arms")
    parser.add_argument("--bursts", type=int, default=2, help="in a block")
    parser.add_argument("--warm-up", type=int, default=12, help="bursts that do not count")
    parser.add_argument("--seed", type=int, default=1000)
    parser.add_argument("--mbit", type=float, default=50, help="of each link, each way")
    parser.add_argument("--preset", default="small", help="the model")
    parser.add_argument("--resume", action="store_true", help="keeps the stored rounds")
    parser.add_argument("--note", default="", help="for the report, such as what else ran")
    return parser


def main() -> None:
    options = _parser().parse_args()
    path = options.output / "pacing" / "serving"
    if options.rounds:
        require_lab()
        model = ModelSpec(preset=options.preset)
        draft = RunSpec(name="serving", model=model, inner=INNER, sync=SYNC)
        measure(noise_run(draft, ["security.robust=false", *options.set]), options, path)
    stored = read_json(path)
    if len(stored.get("blocks", ())) < 2 * len(ARMS):
        raise SystemExit(f"{path}.json has fewer than two rounds; run it with --rounds {ROUNDS}")
    write_report(path, report(stored))


def require_lab() -> None:
    if reason := why_not():
        raise SystemExit(reason)
    if len(os.sched_getaffinity(0)) < 2:
        raise SystemExit("the serving node needs a core of its own; use a machine with two")


if __name__ == "__main__":
    main()
