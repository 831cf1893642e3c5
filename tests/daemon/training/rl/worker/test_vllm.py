"""The worker's client of `vllm serve`, against a stand-in, and against vLLM where its build for
CPUs is installed. Tokens are compared in float32, in which no GPU computes an adapter."""

import json
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
import torch
import vllm_stand_in
from rollout_builders import (
    POSITIONS,
    drain,
    generate,
    requests,
    small_model,
    tokens_by_the_rule,
    tokens_of,
)
from transformers import PreTrainedModel

from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.rollout.engine import Limits
from p2pdiloco.rollout.request import Finish, QueueFull, Request, Token
from p2pdiloco.spec import AdapterSpec
from p2pdiloco.spec.rl import ROWS_MAX
from p2pdiloco_daemon.training.rl.worker.vllm.engine import VllmEngine, require_same_policy
from p2pdiloco_daemon.training.rl.worker.vllm.server import VllmFailed

pytestmark = [pytest.mark.loopback, pytest.mark.timeout(1200)]

LIMITS = Limits(num_rows_max=4, num_waiting_max=10, cache_bytes=1 << 25)
REAL = shutil.which("vllm")
SERVERS = ["stand-in", *([pytest.param("real", marks=pytest.mark.exhaustive)] if REAL else [])]


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Its heads are of a size that vLLM has kernels for, and its path too long for a socket."""
    folder = tmp_path_factory.mktemp("vllm") / ("a long näme " * 10)
    small_model(hidden_size=128, scale=5.0, tied=True).save_pretrained(folder)
    vllm_stand_in.install(folder)
    return folder


def policy(base: Path, seed: int, targets: tuple[str, ...] = ()) -> PreTrainedModel:
    model = load_checkpoint(str(base), "float32")
    add_adapter(model, AdapterSpec(rank=4, alpha=8.0, targets=targets), seed=0)
    generator = torch.Generator().manual_seed(seed)
    for weight in trained_parameters(model).values():
        weight.data.normal_(std=0.1, generator=generator)
    return model.eval()


def start(model: PreTrainedModel, program: Path | str, directory: Path) -> VllmEngine:
    return VllmEngine(
        model,
        LIMITS,
        time.perf_counter,
        program=str(program),
        directory=directory,
        length_max=POSITIONS,
        dtype=torch.float32,
        device=torch.device("cpu"),
    )


@pytest.fixture(scope="module", params=SERVERS)
def program(request: pytest.FixtureRequest, base: Path) -> str:
    return REAL if request.param == "real" else str(base / "vllm")


@pytest.fixture(scope="module")
def started(program: str, base: Path) -> Iterator[VllmEngine]:
    with closing(start(policy(base, 0), program, base / "server")) as engine:
        yield engine


@pytest.fixture
def engine(started: VllmEngine, base: Path) -> VllmEngine:
    started.swap(trained_parameters(policy(base, 1)), version=1)
    return started


def by_the_rule(model: PreTrainedModel, request: Request) -> list[int]:
    return [choice.token for choice in tokens_by_the_rule(model, request)]


@pytest.mark.essential
def test_tokens_and_logprobs_are_the_rules_at_any_temperature(
    engine: VllmEngine, base: Path
) -> None:
    wanted, model = requests(5, num_tokens=8), policy(base, 1)
    answers = generate(engine, wanted)
    for request in wanted:
        expected, answer = list(tokens_by_the_rule(model, request)), answers[request.id]
        assert [token.token for token in answer] == [choice.token for choice in expected]
        logprobs = [choice.logprob for choice in expected]
        assert [token.logprob for token in answer] == pytest.approx(logprobs, abs=1e-3)


def test_what_needs_whole_logits_is_refused_with_the_way_out(engine: VllmEngine) -> None:
    [request] = requests(1)
    for changes in ({"scores_prompt": True}, {"constraint": object()}):
        with pytest.raises(ValueError, match="--rollout-backend torch"):
            engine.submit(replace(request, **changes))


def test_the_server_is_told_to_draft_less_as_its_batch_grows(started: VllmEngine) -> None:
    prefix = "--speculative-config="
    command = psutil.Process(started._server._process.pid).cmdline()
    [config] = [json.loads(w.removeprefix(prefix)) for w in command if w.startswith(prefix)]
    firsts, lasts, lengths = zip(*config["num_speculative_tokens_per_batch_size"], strict=True)
    assert firsts == (1, *(last + 1 for last in lasts[:-1]))
    assert list(lengths) == sorted(lengths, reverse=True)
    assert lengths[0] == config["num_speculative_tokens"]
    assert lengths[-1] == 0
    assert firsts[-1] <= ROWS_MAX


def test_a_stop_token_is_the_last(engine: VllmEngine, base: Path) -> None:
    [request] = requests(1, num_tokens=8)
    full = by_the_rule(policy(base, 1), request)
    stopping = replace(request, stop_tokens=frozenset({full[3]}))
    assert tokens_of(generate(engine, [stopping])) == {"r0": full[: full.index(full[3]) + 1]}


def test_a_new_adapter_takes_over_in_mid_answer(engine: VllmEngine, base: Path) -> None:
    [request] = requests(1, num_tokens=16, seed=9)
    engine.submit(request)
    old: list[Token] = []
    while not old:
        old += (token for progress in engine.step() for token in progress.tokens)
    engine.swap(trained_parameters(policy(base, 2)), version=2)
    answer = old + drain(engine)["r0"]
    versions, tokens = [token.version for token in answer], [token.token for token in answer]
    num_old = versions.count(1)
    assert num_old < 16
    assert versions == [1] * num_old + [2] * (16 - num_old)
    rest = replace(request, prompt=(*request.prompt, *tokens[:num_old]))
    assert tokens[num_old:] == by_the_rule(policy(base, 2), rest)[: 16 - num_old]
    assert tokens[num_old:] != by_the_rule(policy(base, 1), rest)[: 16 - num_old]


def test_old_adapters_leave_no_files_and_no_memory(engine: VllmEngine, base: Path) -> None:
    counts, weights = set(), trained_parameters(policy(base, 1))
    for version in range(2, 6):
        engine.swap(weights, version)
        counts.add((len(os.listdir(base / "server")), psutil.Process().num_fds()))
    assert len(counts) == 1


def test_the_queue_is_bounded_and_cancelled_requests_end(engine: VllmEngine) -> None:
    *allowed, one_too_many = requests(11, num_tokens=400)
    for request in allowed:
        engine.submit(request)
    with pytest.raises(QueueFull):
        engine.submit(one_too_many)
    engine.step()
    assert (engine.num_running, engine.num_waiting) == (4, 6)
    for request in (*allowed, one_too_many):
        engine.cancel(request.id)
    ended = [each.id for each in engine.step() if each.finish is Finish.CANCELLED]
    assert ended == [request.id for request in allowed]
    assert not engine.has_work


def test_its_pace_is_known_once_it_is_calibrated(engine: VllmEngine) -> None:
    engine.calibrate()
    assert engine.pace.token_s
    assert all(seconds > 0 for _batch, seconds in engine.pace.token_s)
    assert engine.pace.prefill_tokens_per_s > 0
    assert engine.num_rows_of(POSITIONS) == 4


def test_a_sound_server_passes_the_probe(engine: VllmEngine) -> None:
    require_same_policy(engine, POSITIONS)
    assert not engine.has_work


def test_drafts_and_the_prefix_cache_change_no_token(
    engine: VllmEngine, base: Path, program: str
) -> None:
    if program != REAL:
        pytest.skip("the stand-in has neither")
    [request] = requests(1, prompt_tokens=150, num_tokens=12, seed=3)
    expected = by_the_rule(policy(base, 1), request)
    assert tokens_of(generate(engine, [request])) == {"r0": expected}
    num_held, again = engine.num_held, []
    engine.submit(request)
    while engine.has_work:
        again += engine.step()
    assert [token.token for progress in again for token in progress.tokens] == expected
    assert again[-1].num_reused >= 128
    assert engine.num_held > num_held


@pytest.mark.slow
def test_the_death_of_the_server_is_noticed_busy_or_idle(engine: VllmEngine, base: Path) -> None:
    """The last test of each server."""
    commands = {each: each.as_dict(["cmdline"])["cmdline"] for each in psutil.Process().children()}
    [server] = [each for each, words in commands.items() if str(base) in (words or ())]
    engine.submit(requests(1, num_tokens=400)[0])
    engine.step()
    server.kill()
    with pytest.raises(VllmFailed, match=r"vLLM ended with exit code -9.*vllm\.log"):
        drain(engine)
    engine.cancel("r0")
    assert engine.has_work


@pytest.mark.exhaustive
@pytest.mark.parametrize("ignored", ["processor", "adapter"])
def test_the_probe_finds_a_server_that_ignores(
    ignored: str, base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(vllm_stand_in.FAULT, ignored)
    with (
        closing(start(policy(base, 0), base / "vllm", tmp_path / "server")) as engine,
        pytest.raises(VllmFailed, match="log-probabilities are wrong"),
    ):
        require_same_policy(engine, POSITIONS)


def test_a_server_that_cannot_start_is_quoted(base: Path, tmp_path: Path) -> None:
    program = tmp_path / "vllm"
    log = "WARNING KeyError: harmless\nValueError: no GPU\nRuntimeError: so it failed"
    program.write_text(f"#!/bin/sh\necho '{log}'; exit 3\n")
    program.chmod(0o755)
    with pytest.raises(VllmFailed, match=r"exit code 3 \(ValueError: no GPU\); see"):
        start(policy(base, 0), program, tmp_path / "server")


@pytest.mark.exhaustive
def test_a_server_that_dies_as_it_starts_leaves_no_process(base: Path, tmp_path: Path) -> None:
    program, noted = tmp_path / "vllm", tmp_path / "pid"
    program.write_text(f"#!/bin/sh\nsleep 600 & echo $! >{noted}; sleep 3; exit 1\n")
    program.chmod(0o755)
    with pytest.raises(VllmFailed):
        start(policy(base, 0), program, tmp_path / "server")
    with suppress(psutil.NoSuchProcess):
        assert psutil.Process(int(noted.read_text())).status() == psutil.STATUS_ZOMBIE


@pytest.mark.parametrize("end", ["embed_tokens", "lm_head"])
def test_an_adapter_on_an_end_starts_no_server(end: str, base: Path, tmp_path: Path) -> None:
    with pytest.raises(VllmFailed, match="only on the linear layers"):
        start(policy(base, 0, (end, "q_proj")), base / "vllm", tmp_path / "server")
    assert not (tmp_path / "server").exists()
