"""The engine on transformers' own cache generates what plain passes of the model would."""

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import torch
from checkpoint_kinds import model_with_tower
from costly_cases import exhaustive, exhaustive_but
from rollout_builders import drain, gaps_and_logprobs, generate, requests, tokens_of
from tiny_checkpoint import tiny_model
from torch import Tensor
from transformers import PreTrainedModel

from benchmarks.harness.families import FAMILIES
from p2pdiloco.errors import UserError
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.experts import expert_modules
from p2pdiloco.models.frozen_base.frozen_ends import HostEmbedding
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.presets import cast, config_table, trained_parameters
from p2pdiloco.models.towers import drop_towers
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.engine import Limits
from p2pdiloco.rollout.engines import explain_fallback, open_engine
from p2pdiloco.rollout.fallback import FallbackEngine
from p2pdiloco.rollout.model_check import plain_logits
from p2pdiloco.rollout.padded_batch import Abilities
from p2pdiloco.rollout.request import Finish, Progress, QueueFull, Request, Token
from p2pdiloco.rollout.sampling import Sampling
from p2pdiloco.spec import AdapterSpec, ModelSpec, RunSpec
from p2pdiloco.tasks.rl.dispatch.replicas import Need, Replica
from p2pdiloco.tasks.rl.dispatch.turns import Load
from p2pdiloco.tasks.rl.gradient import generated_logprobs

OTHERS: dict[str, dict[str, Any]] = {
    "bloom": {},
    "falcon": {},
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1, "num_experts": 2},
    "llama4_text": {
        "intermediate_size_mlp": 64,
        "num_local_experts": 2,
        "attention_chunk_size": 8,
        "head_dim": 32,
    },
    "mamba": {},
    "mamba2": {"num_heads": 2, "n_groups": 1, "state_size": 16, "chunk_size": 16},
    "minimax": {},
    "mpt": {},
    "stablelm": {},
}
MODELS = [*FAMILIES, *OTHERS]
FALLING_BACK = [
    *OTHERS,
    *("gpt_oss", "granitemoehybrid", "lfm2", "lfm3"),
    *("qwen3_5_text", "qwen4_text", "qwen4_moe_text"),
]
IN_BF16 = [kind for kind in FALLING_BACK if kind != "minimax"]
"""MiniMax fails in a plain pass once all of it is cast."""
CHANGES: dict[str, dict[str, Any]] = {
    "gpt_oss": {"sliding_window": 12, "output_router_logits": True},
    "lfm3": {"sliding_window": 12},
    # With two heads, many of the indexer's scores are 0, and even plain passes break ties unalike.
    "qwen4_text": {"indexer_n_heads": 32},
    "qwen4_moe_text": {"indexer_n_heads": 32},
}


def model_of(kind: str = "lfm3", spread: float = 0.1) -> PreTrainedModel:
    if kind in OTHERS:
        return tiny_model(kind, initializer_range=spread, **OTHERS[kind]).eval()
    return FAMILIES[kind].model(initializer_range=spread, **CHANGES.get(kind, {})).eval()


def opened(model: PreTrainedModel, *, recomputes: bool = True, **changes: int) -> Backend:
    ticks = count()
    limits = replace(Limits(num_rows_max=3, chunk_tokens=16), **changes)
    return open_engine(model, limits, lambda: next(ticks) / 1000, recomputes=recomputes)


def fallback(model: PreTrainedModel | None = None, **changes: Any) -> FallbackEngine:
    engine = opened(model or model_of(), **changes)
    assert isinstance(engine, FallbackEngine)
    return engine


def uneven_requests() -> list[Request]:
    """Returns requests that join and leave a batch of three rows at different times."""
    lengths = (50, 1, 30, 9, 21)
    return [
        replace(request, prompt=request.prompt[:length], num_tokens_max=8 + 3 * index)
        for index, (request, length) in enumerate(
            zip(requests(5, prompt_tokens=60), lengths, strict=True)
        )
    ]


@torch.no_grad()
def largest_error(model: PreTrainedModel, request: Request, answer: Sequence[Token]) -> float:
    """Returns the largest gap or error of a log-probability, by a plain pass."""
    tokens = [token.token for token in answer]
    found = zip(answer, gaps_and_logprobs(model, request, tokens), strict=True)
    errors = [(gap, abs(token.logprob - logprob)) for token, (gap, logprob) in found]
    # Where top-k or top-p cuts, the gap is a lower bound, which may be negative.
    return max(map(max, errors))


def assert_generates_as(engine: Backend, model: PreTrainedModel, allowed: float = 1e-4) -> None:
    wanted = uneven_requests()
    if allowed > 1e-3:  # A low temperature would magnify the rounding.
        wanted = [replace(request, sampling=Sampling()) for request in wanted]
    answers = generate(engine, wanted)
    for request in wanted:
        assert len(answers[request.id]) == request.num_tokens_max
        assert largest_error(model, request, answers[request.id]) < allowed


def steps(engine: Backend, number: int) -> dict[str, list[Token]]:
    answers: dict[str, list[Token]] = {}
    for _ in range(number):
        for progress in engine.step():
            answers.setdefault(progress.id, []).extend(progress.tokens)
    return answers


def continued(begun: dict[str, list[Token]], engine: Backend) -> dict[str, list[int]]:
    rest = drain(engine)
    return tokens_of({name: begun.get(name, []) + rest.get(name, []) for name in begun | rest})


def passes_of(model: PreTrainedModel) -> list[tuple[int, ...]]:
    """Returns a list that gets the rows, the tokens and the logits' positions of each pass."""
    shapes: list[tuple[int, ...]] = []
    model.register_forward_hook(
        lambda _model, _args, given, output: shapes.append(
            (*given["input_ids"].shape, output.logits.shape[1])
        ),
        with_kwargs=True,
    )
    return shapes


@pytest.mark.parametrize("kind", exhaustive_but(MODELS, "qwen4_text", "gpt_oss", "mamba"))
def test_each_family_generates_and_is_learnt_as_in_a_plain_pass(kind: str) -> None:
    model = model_of(kind)
    engine = opened(deepcopy(model))
    assert (explain_fallback(engine) is not None) == (kind in FALLING_BACK)
    if isinstance(engine, FallbackEngine):
        assert engine.abilities == Abilities(kind != "minimax", kind not in ("mamba", "jamba"))
    assert_generates_as(engine, model)
    tokens = uneven_requests()[0].prompt
    with torch.no_grad():
        logits_TV = plain_logits(model, tokens)
    tokens_BT = torch.tensor([tokens, tokens[:30] + (0,) * 20])
    mask_BT = torch.tensor([[0.0] * 20 + [1.0] * 30, [0.0] * 20 + [1.0] * 10 + [0.0] * 20])
    learnt_BT = generated_logprobs(model, tokens_BT, mask_BT, 1.0)
    logprobs_T = logits_TV.log_softmax(dim=1)[range(49), tokens[1:]]
    torch.testing.assert_close(learnt_BT[:, 1:], logprobs_T * mask_BT[:, 1:], atol=1e-4, rtol=0)


@pytest.mark.parametrize("kind", exhaustive_but(IN_BF16, "mamba"))
def test_bf16_gives_the_same_abilities_and_nearly_the_same_tokens(kind: str) -> None:
    model = model_of(kind, spread=0.02)
    rounded = deepcopy(model)
    cast(rounded, torch.bfloat16)
    engine = fallback(rounded)
    assert engine.abilities == fallback(model_of(kind)).abilities
    assert_generates_as(engine, model, allowed=0.1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["qwen3_5", "llama4"])
def test_a_checkpoint_with_a_tower_generates_as_its_text_model(kind: str) -> None:
    model = model_with_tower(kind).eval()
    drop_towers(model)
    assert_generates_as(fallback(deepcopy(model)), model)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["lfm3", exhaustive("gpt_oss"), exhaustive("qwen4_moe_text")])
def test_an_adapter_on_4_bits_is_swapped_and_the_base_is_left_alone(
    kind: str, tmp_path: Path
) -> None:
    pytest.importorskip("bitsandbytes")
    model_of(kind).save_pretrained(tmp_path)
    model, trained = (load_checkpoint(str(tmp_path), "4bit").eval() for _ in range(2))
    for each in (model, trained):
        add_adapter(each, AdapterSpec(), seed=0)
        cast(each, torch.float32)
    model.set_input_embeddings(HostEmbedding(model.get_input_embeddings()))
    generator = torch.Generator().manual_seed(0)
    for weight in trained_parameters(trained).values():
        weight.data.normal_(std=0.05, generator=generator)
    frozen = [(p, p.data_ptr(), p.data.clone()) for p in model.parameters() if not p.requires_grad]
    engine = fallback(model)
    engine.swap(trained_parameters(trained), version=1)
    assert_generates_as(engine, trained.eval(), allowed=0.1)
    assert any(parameter.dtype == torch.uint8 for parameter, _address, _values in frozen)
    assert all(hasattr(each, "packed_stacks") for each in expert_modules(model).values())
    for parameter, address, values in frozen:
        assert parameter.data_ptr() == address and torch.equal(parameter.data, values)


@pytest.mark.parametrize("kind", exhaustive_but(FALLING_BACK, "qwen3_5_text"))
def test_the_plan_has_room_for_a_sequence(kind: str) -> None:
    engine = fallback(model_of(kind))
    spec = RunSpec(name="a", model=ModelSpec(config=config_table(engine.model)))
    for length in (64, 4096):
        assert engine.row_size.of(length) <= config_sizes(spec).cache_bytes(length + 64, 4)


def test_a_step_is_one_short_pass_and_a_newcomer_joins_the_batch() -> None:
    engine = fallback()
    passes = passes_of(engine.model)
    first, second = requests(2, prompt_tokens=20)
    engine.submit(first)
    steps(engine, 3)
    engine.submit(second)
    steps(engine, 4)
    assert passes == [(1, 16, 1), (1, 4, 1), (1, 1, 1), (1, 16, 1), (1, 1, 1), (1, 3, 1), (2, 1, 1)]


def test_a_group_computes_its_prompt_once() -> None:
    engine = fallback()
    passes = passes_of(engine.model)
    [request] = requests(1, prompt_tokens=10, num_tokens=3)
    group = [replace(request, id=name, trajectory=name) for name in "abc"]
    answers = generate(engine, group)
    assert passes == [(1, 10, 1), (3, 1, 1), (3, 1, 1)]
    assert max(largest_error(model_of(), each, answers[each.id]) for each in group) < 1e-4


@pytest.mark.parametrize("kind", ["lfm3", "mamba"])
def test_a_prompt_is_scored_in_chunks_and_only_once(kind: str) -> None:
    engine = fallback(model_of(kind))
    passes = passes_of(engine.model)
    [request] = requests(1, prompt_tokens=40)
    engine.submit(replace(request, scores_prompt=True, num_tokens_max=0, num_alternatives=2))
    progress = engine.step()
    engine.shrink()
    while engine.has_work:
        progress += engine.step()
    scored = [token for each in progress for token in each.scored]
    with torch.no_grad():
        logprobs_TV = plain_logits(model_of(kind), request.prompt[:-1]).log_softmax(dim=1)
    expected = logprobs_TV[range(39), request.prompt[1:]].tolist()
    assert [token.logprob for token in scored] == pytest.approx(expected, abs=1e-4)
    assert [token.alternatives[0].token for token in scored] == logprobs_TV.argmax(dim=1).tolist()
    assert progress[-1] == Progress(request.id, (), Finish.LENGTH)
    assert max(num_logits for _rows, _tokens, num_logits in passes) <= 16


class Counting:
    """Allows only the token whose number is the length of the answer."""

    def allowed(self, answer: Sequence[int]) -> Tensor:
        return torch.arange(320) == len(answer)


def test_constraints_stop_tokens_and_alternatives_apply_to_their_own_request() -> None:
    [free] = requests(1, num_tokens=8)
    bound = replace(free, id="bound", constraint=Counting(), stop_tokens=frozenset({3}))
    answers = generate(fallback(), [bound, replace(free, num_alternatives=2)])
    assert tokens_of(answers)["bound"] == [0, 1, 2, 3]
    assert largest_error(model_of(), free, answers[free.id]) < 1e-4
    assert [len(token.alternatives) for token in answers[free.id]] == [2] * 8


@pytest.mark.parametrize("num_steps", [1, 12])
def test_a_cancelled_request_is_reported_and_the_others_do_not_notice(num_steps: int) -> None:
    engine = fallback()
    wanted = uneven_requests()
    expected = tokens_of(generate(engine, wanted))
    for request in wanted:
        engine.submit(request)
    begun = steps(engine, num_steps)
    for name in ("r0", "r4", "unknown"):
        engine.cancel(name)
    answers = continued(begun, engine)
    assert len(answers.pop("r0")) < 8 and not answers.pop("r4")
    assert answers == {name: expected[name] for name in ("r1", "r2", "r3")}
    assert engine.cache_bytes == 0


@pytest.mark.parametrize("recomputes", [True, False])
def test_new_weights_take_over_in_mid_answer(recomputes: bool) -> None:
    engine = fallback(recomputes=recomputes)
    [request] = requests(1, prompt_tokens=10, num_tokens=8)
    engine.submit(request)
    old = steps(engine, 3)[request.id]
    other = model_of(spread=0.2)
    engine.swap(dict(other.named_parameters()), version=1)
    new = drain(engine)[request.id]
    assert [token.version for token in old + new] == [0] * 3 + [1] * 5
    rest = replace(request, prompt=(*request.prompt, *(token.token for token in old)))
    assert (largest_error(other, rest, new) < 1e-4) == recomputes


def test_the_cache_stays_within_its_size_and_within_a_later_limit() -> None:
    wanted = [replace(request, slice_tokens=4) for request in uneven_requests()]
    roomy = fallback()
    expected = tokens_of(generate(roomy, uneven_requests()))
    row_bytes = roomy.row_size.of(58)
    engine = fallback(cache_bytes=2 * row_bytes, num_rows_max=5)
    for request in wanted:
        engine.submit(request)
    answers: dict[str, list[int]] = {request.id: [] for request in wanted}
    for limit in [2 * row_bytes] * 10 + [row_bytes] * 20 + [2 * row_bytes] * 80:
        engine.limit_cache(limit)
        assert engine.cache_bytes <= limit
        for name, tokens in tokens_of(steps(engine, 1)).items():
            answers[name] += tokens
        assert engine.cache_bytes <= limit
    assert answers == expected
    with pytest.raises(ValueError, match="tokens of cache"):
        engine.submit(replace(wanted[0], num_tokens_max=100))


def test_a_long_answer_gives_way_after_its_slice() -> None:
    engine = fallback(num_rows_max=1, num_waiting_max=2)
    long, short, refused = requests(3, prompt_tokens=8, num_tokens=3)
    engine.submit(replace(long, num_tokens_max=100, slice_tokens=4))
    engine.submit(short)
    with pytest.raises(QueueFull):
        engine.submit(refused)
    assert {name: len(answer) for name, answer in steps(engine, 7).items()} == {"r0": 4, "r1": 3}


@pytest.mark.parametrize("name", ["cat", "index_select"])
def test_no_token_is_lost_wherever_memory_runs_out(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = fallback(num_rows_max=64, chunk_tokens=256)
    wanted = uneven_requests()
    expected = tokens_of(generate(engine, wanted))
    owner = torch if name == "cat" else Tensor
    operation = getattr(owner, name)
    calls = count()

    def failing(*arguments: object, **options: object) -> object:
        if next(calls) in (3, 17, 40):
            raise MemoryError
        return operation(*arguments, **options)

    monkeypatch.setattr(owner, name, failing)
    for request in wanted:
        engine.submit(request)
    answers: dict[str, list[int]] = {request.id: [] for request in wanted}
    while engine.has_work:
        try:
            for progress in engine.step():
                answers[progress.id] += [token.token for token in progress.tokens]
        except MemoryError:
            engine.shrink()
    assert answers == expected
    assert engine.num_rows_of(64) < 64


def test_its_pace_is_known_once_it_is_calibrated() -> None:
    engine = fallback(num_rows_max=4)
    engine.calibrate()
    assert [batch for batch, _seconds in engine.pace.token_s] == [1, 2, 4]
    assert engine.pace.prefill_tokens_per_s > 0
    assert_generates_as(engine, model_of())


def test_a_dispatcher_does_not_throttle_it_for_reusing_nothing() -> None:
    load = Load(
        num_rows=8,
        cache_tokens=fallback().prefix_tokens,
        prefill_tokens_per_s=1.0,
        token_s=((1, 1.0),),
        row_tokens=8 * 128,
    )
    replica = Replica(PeerId("worker"), load, rtt_s=0.0)
    for trajectory in range(64):
        need = Need(trajectory, 0, group_tokens=20, num_tokens=60, new_tokens=10, turns_left=1)
        replica.place(need, computed=50, now=0.0)
        replica.finished(need, num_reused=0, num_wanted=64)
        replica.left(trajectory, now=0.0)
    assert replica.num_free >= 8


def test_a_model_whose_cache_loses_the_context_is_refused() -> None:
    model = model_of()
    model.register_forward_pre_hook(
        lambda _model, args, given: (args, given | {"cache": None, "attention_mask": None}),
        with_kwargs=True,
    )
    with pytest.raises(UserError, match="differ from those of a plain pass"):
        opened(model)
