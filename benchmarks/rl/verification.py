"""How often tolerant verification bans an honest worker, and how soon it bans a cheat.

    python -m benchmarks.rl.verification gsm8k-train.jsonl [--turns 10000] [--emulated | --four-bit]

Each worker answers other questions of the file with the rollout engine in bf16, and two verifiers
replay all its tokens. The answers are cut into turns of 8 tokens, the hard case, and judged by the
shipped rule. After a ban the count starts again. Every token is generated with its own noise.

    bf16           honest; it generates `--turns` turns, and the others a share of that
    4-bit          honest, but with its base quantized to NF4
    other model    the model before instruction tuning
    temperature    0.8 in place of 1
    other noise    a seed of its own
    chosen token   every twentieth token is replaced by one of the two likeliest

Cheats claim the verifier's own log-probabilities, so only their tokens expose them. The policy's
weights are moved slightly, as by training, so that bf16 must round them too. The limits were set
with seed 0 on the first 32 questions, which are left out.

A CPU without bf16 instructions needs days. There, `--emulated` runs the honest worker alone, and
stores it apart: products and attention take bf16, sum in float32 and round, as the instructions do.

`--four-bit` measures a run with `rl.load_in_4bit` instead, and stores that apart too. Honest
workers with products in bf16, fp16 and float32 each face verifiers in all three. The control
quantizes from fp16, as a card without bf16 does in fine-tuning.
"""

import argparse
import json
import math
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import cache
from itertools import count, islice
from pathlib import Path
from statistics import fmean, median
from typing import Any

import torch
from torch.nn.functional import linear, scaled_dot_product_attention
from torch.overrides import TorchFunctionMode
from transformers import AutoTokenizer, PreTrainedModel

from benchmarks.harness import reporting
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.hardware.accelerators import float_type, prefer_type
from p2pdiloco.models.hardware.devices import HALVES, FloatType
from p2pdiloco.models.presets import cast
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.request import Request, Token
from p2pdiloco.rollout.sampling import Sampling, compare, noise_key
from p2pdiloco.rollout.verify import logits_in_chunks
from p2pdiloco.tasks.rl import tolerance
from p2pdiloco.tasks.rl.dispatch.reputation import WorkerReputation
from p2pdiloco.tasks.rl.losses import LossRules

SHARES = {
    "bf16": 1.0,
    "4-bit": 0.05,
    "other model": 0.05,
    "temperature": 0.4,
    "other noise": 0.05,
    "chosen token": 0.1,
}
HONEST = ("bf16", "4-bit")
CONTROL = "fp16, quantized from fp16"
TURN_TOKENS, ANSWER_TOKENS, CHOSEN_EVERY, TURNS_ALLOWED = 8, 128, 20, 20
ROWS, TUNING_QUESTIONS = 48, 32


@dataclass
class Dialogue:
    """A prompt, and the answer so far."""

    name: str
    prompt: list[int]
    answer: list[Token]

    @property
    def tokens(self) -> tuple[int, ...]:
        return (*self.prompt, *(each.token for each in self.answer))


@dataclass(frozen=True)
class Replayed:
    """One token as a verifier sees it."""

    gap: float
    logprob_error: float

    @property
    def shortfall(self) -> float:
        return tolerance.shortfall(self.gap, self.logprob_error, 1.0)


def extend(
    engine: Engine, batch: Sequence[Dialogue], sampling: Sampling, num_tokens: int, stop: int
) -> None:
    by_name = {each.name: each for each in batch}
    for each in batch:
        engine.submit(
            Request(
                id=each.name,
                trajectory=each.name,
                prompt=each.tokens,
                num_tokens_max=num_tokens,
                sampling=sampling,
                stop_tokens=frozenset({stop}),
            )
        )
    while engine.has_work:
        for progress in engine.step():
            by_name[progress.id].answer += progress.tokens


def extend_with_chosen_tokens(
    engine: Engine, batch: Sequence[Dialogue], sampling: Sampling, stop: int
) -> None:
    for _ in range(ANSWER_TOKENS // CHOSEN_EVERY):
        extend(engine, batch, sampling, CHOSEN_EVERY, stop)
        left = batch = [each for each in batch if each.answer[-1].token != stop]
        honest, seeds = {each.name: each.answer[-1].token for each in batch}, count()
        while left:
            for each in left:
                each.answer.pop()
            extend(engine, left, Sampling(seed=next(seeds), temperature=100, top_k=2), 1, stop)
            left = [each for each in left if each.answer[-1].token == honest[each.name]]
        batch = [each for each in batch if each.answer[-1].token != stop]


@torch.inference_mode()
def replayed(model: PreTrainedModel, one: Dialogue, sampling: Sampling) -> Iterator[Replayed]:
    positions = range(len(one.prompt), len(one.tokens))
    [logits_NV] = logits_in_chunks(model, one.tokens[:-1], [p - 1 for p in positions], 1 << 16)
    keys = [noise_key(sampling.seed, one.name, position) for position in positions]
    found = compare(logits_NV, sampling, keys, one.tokens[positions.start :])
    for (gap, logprob), claim in zip(found, one.answer, strict=True):
        yield Replayed(gap, logprob - claim.logprob)


def turns_until_bans(shortfalls: Sequence[float]) -> tuple[list[int], int]:
    """Returns the checked turns that each ban took, and those after the last."""
    reputation, worker = WorkerReputation(), PeerId("worker")
    took, num_turns = [], 0
    for first in range(0, len(shortfalls), TURN_TOKENS):
        turn, num_turns = shortfalls[first : first + TURN_TOKENS], num_turns + 1
        is_refused = tolerance.first_excess(turn) is not None
        if is_refused or reputation.is_convicted_by(worker, tolerance.evidence(turn)):
            reputation.lied(worker, "", 0.0)
            took.append(num_turns)
            num_turns = 0
    return took, num_turns


def exponent(shortfalls: Sequence[float]) -> float:
    """Estimates the t of `tolerance.py`, in steps of a half up to 100."""
    evidence_N = torch.tensor([tolerance.evidence([each]) for each in shortfalls]).double()
    return max(t / 2 for t in range(201) if (t / 2 * evidence_N).exp().mean() <= 1)


def figures(tokens: Sequence[Replayed]) -> dict[str, Any]:
    gaps, shortfalls = [each.gap for each in tokens], [each.shortfall for each in tokens]
    took, num_left = turns_until_bans(shortfalls)
    loss = LossRules()
    unclipped = math.log(1 - loss.clip_low), math.log(1 + loss.clip_high)
    return {
        "turns": len(tokens) // TURN_TOKENS,
        "differing": fmean(gap > 0 for gap in gaps),
        "mean_gap": fmean(gaps),
        "largest_gap": max(gaps),
        "turns_until_bans": took,
        "in_time": sum(each <= TURNS_ALLOWED for each in took),
        "late": sum(each > TURNS_ALLOWED for each in took) + (num_left >= TURNS_ALLOWED),
        "clipped": fmean(not unclipped[0] <= t.logprob_error <= unclipped[1] for t in tokens),
        "exponent": exponent(shortfalls),
    }


class EmulatedBf16(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func not in (linear, scaled_dot_product_attention) or args[0].dtype != torch.bfloat16:
            return func(*args, **kwargs or {})
        named = {name: _widened(value) for name, value in (kwargs or {}).items()}
        if func is linear:
            args = args[0], _widened_weight(args[1]), *args[2:]
        return func(*map(_widened, args), **named).bfloat16()


def _widened(value: Any) -> Any:
    return value.float() if getattr(value, "dtype", None) == torch.bfloat16 else value


_widened_weight = cache(_widened)
"""Tensors hash by identity, and no weight changes once it has been used."""


def engine_of(model: PreTrainedModel) -> Engine:
    return Engine(model, Limits(num_rows_max=ROWS), time.process_time, is_exact=False)


def in_4bit(source: str, products: FloatType, is_reproducible: bool = True) -> PreTrainedModel:
    """Loads the model as a member whose device multiplies in this type."""
    prefer_type("cpu", products)
    model = load_checkpoint(source, "4bit", is_reproducible=is_reproducible)
    cast(model, float_type(products))
    return model.eval()


def worker_engines(
    options: argparse.Namespace,
) -> tuple[dict[str, float], Callable[[str], Engine], dict[str, PreTrainedModel]]:
    """Returns each worker's share of the turns, a maker of its engine, and the verifiers."""
    if options.four_bit:
        models: dict[str, PreTrainedModel] = {
            each: in_4bit(options.model, each) for each in ("float32", *HALVES)
        }
        workers = models | {CONTROL: in_4bit(options.model, "fp16", is_reproducible=False)}
        return dict.fromkeys(workers, 1.0), lambda worker: engine_of(workers[worker]), models
    whole, half = (load_checkpoint(options.model, p).eval() for p in ("float32", "bf16"))
    for parameter in whole.parameters():
        parameter.data *= 1 + 2**-8 * torch.randn_like(parameter)
    own = engine_of(half)
    own.swap({name: each.data for name, each in whole.named_parameters()}, version=1)

    def engine_for(worker: str) -> Engine:
        other = other_weights(worker, options)
        return engine_of(other) if other else own

    shares = {"bf16": 1.0} if options.emulated else SHARES
    return shares, engine_for, {"float32": whole, "bf16": half}


def measure(options: argparse.Namespace) -> dict[str, dict[str, dict[str, Any]]]:
    torch.manual_seed(options.seed)
    shares, engine_for, verifiers = worker_engines(options)
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    rows = options.questions.read_text().splitlines()[TUNING_QUESTIONS:]
    random.Random(options.seed).shuffle(rows)
    chats = ([{"role": "user", "content": json.loads(row)["question"]}] for row in rows)
    prompts = enumerate(
        tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False)
        for chat in chats
    )
    sampling, stop, result = Sampling(seed=options.seed), tokenizer.eos_token_id, {}
    cheats = {
        "temperature": replace(sampling, temperature=0.8),
        "other noise": replace(sampling, seed=-1),
    }
    for worker, share in sorted(shares.items(), key=lambda item: item[1]):
        engine = engine_for(worker)
        wanted = math.ceil(share * options.turns) * TURN_TOKENS
        found: dict[str, list[Replayed]] = {name: [] for name in verifiers}
        while (missing := wanted - len(found["bf16"])) > 0:
            num_rows = min(ROWS, math.ceil(1.1 * missing / ANSWER_TOKENS))
            batch = [Dialogue(str(n), prompt, []) for n, prompt in islice(prompts, num_rows)]
            if not batch:
                raise SystemExit(f"{options.questions} has too few questions")
            if worker == "chosen token":
                extend_with_chosen_tokens(engine, batch, sampling, stop)
            else:
                extend(engine, batch, cheats.get(worker, sampling), ANSWER_TOKENS, stop)
            for name, model in verifiers.items():
                found[name] += [
                    token if worker in HONEST or options.four_bit else Replayed(token.gap, 0.0)
                    for each in batch
                    for token in replayed(model, each, sampling)
                ]
        result[worker] = {name: figures(tokens[:wanted]) for name, tokens in found.items()}
        print(worker, result[worker], f"after {time.process_time():.0f} CPU s", flush=True)
    return {worker: result[worker] for worker in shares}


def other_weights(worker: str, options: argparse.Namespace) -> PreTrainedModel | None:
    if worker == "4-bit":
        return in_4bit(options.model, "bf16")
    return load_checkpoint(options.other_model, "bf16") if worker == "other model" else None


def report(result: dict[str, dict[str, dict[str, Any]]], cpu_s: float) -> str:
    def row(worker: str, verifier: str, of: dict[str, Any]) -> list[object]:
        took = of["turns_until_bans"]
        gaps = f"{of['differing']:.1%}", f"{of['mean_gap']:.4f}", f"{of['largest_gap']:.2f}"
        in_time = f"{of['in_time']} of {of['in_time'] + of['late']}"
        bans = (f"{median(took):g}, {max(took)}", in_time) if took else ("", "")
        return [worker, verifier, of["turns"], *gaps, len(took), *bans]

    columns = ["worker", "verifier", "turns", "tokens that differ", "mean gap", "largest", "bans"]
    columns += ["turns until a ban: median, most", f"banned within {TURNS_ALLOWED} turns"]
    rows = [row(worker, name, of) for worker, by in result.items() for name, of in by.items()]
    honest = [
        [
            *(worker, name, f"{of['clipped']:.2%}", of["exponent"]),
            f"{math.exp(-of['exponent'] * tolerance.EVIDENCE_MAX):.0e}",
        ]
        for worker, by in result.items()
        for name, of in by.items()
        if worker in HONEST or worker not in SHARES
    ]
    more = ["worker", "verifier", "clipped ratios", "estimated t", "bans per token, at most"]
    return "\n\n".join(
        [
            f"Turns of {TURN_TOKENS} tokens, all of them checked. It took {cpu_s:.0f} CPU seconds.",
            reporting.table(columns, rows),
            reporting.table(more, honest),
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("questions", type=Path, help="rows of JSON with a `question`")
    parser.add_argument("--turns", type=int, default=10_000, help="of the honest worker")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--other-model", default="HuggingFaceTB/SmolLM2-135M")
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("--emulated", action="store_true", help="for a CPU without bf16")
    kind.add_argument("--four-bit", action="store_true", help="a run with rl.load_in_4bit")
    options = parser.parse_args()
    with EmulatedBf16() if options.emulated else nullcontext():
        result = measure(options)
    limits = {name: value for name, value in vars(tolerance).items() if name.isupper()}
    text = report(result, time.process_time())
    settings = {"options": options, "limits": limits}
    output = "rl_verification_emulated" if options.emulated else "rl_verification"
    if options.four_bit:
        output = "rl_verification_4bit"
    reporting.write(reporting.RESULTS / output, result, text, settings)


if __name__ == "__main__":
    main()
