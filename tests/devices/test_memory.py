"""Learner and rollout engine go on when another program takes the device's memory."""

import socket
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
import torch
from rollout_builders import generate, requests, small_engine, small_model, tokens_of

from benchmarks.harness.stand_in_device import DEVICE, Ledger
from p2pdiloco.errors import UserError
from p2pdiloco.learn import inner_loop
from p2pdiloco.learn.muon import Muon
from p2pdiloco.models.probes import PROBE_TOKENS
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket
from p2pdiloco_daemon.training.learner.child.task_evaluator import TaskEvaluator
from p2pdiloco_daemon.workflows.doctor.comparisons import rewarded_episodes, weights_of
from p2pdiloco_daemon.workflows.doctor.sample_runs import SampleRun

Sample = Callable[[str], SampleRun]


def bytes_taken(ledger: Ledger, work: Callable[[], object]) -> int:
    ledger.peak_bytes = before = ledger.used_bytes
    work()
    return ledger.peak_bytes - before


@pytest.mark.slow
@pytest.mark.parametrize("part", ["chat", pytest.param("vit", marks=pytest.mark.exhaustive)])
def test_a_step_shrinks_with_the_same_loss_and_grows_again(
    part: str, sample: Sample, ledger: Ledger, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inner_loop, "REGROWTH_STEPS_MIN", 2)
    roomy, cramped = sample(part).trainer(DEVICE), sample(part).trainer(DEVICE)
    assert roomy.step().loss == cramped.step().loss
    results = []
    needed = bytes_taken(ledger, lambda: results.append(roomy.step()))
    usual, ledger.memory_bytes = ledger.memory_bytes, ledger.used_bytes + needed * 3 // 4
    result = cramped.step()
    assert cramped.fit != roomy.fit
    assert result.tokens == results[0].tokens
    assert result.loss == pytest.approx(results[0].loss, abs=1e-4)
    ledger.memory_bytes = usual
    for _ in range(4):
        cramped.step()
    assert cramped.fit == roomy.fit


def test_muon_takes_fewer_matrices_at_once_for_the_same_step(ledger: Ledger) -> None:
    values = torch.randn(2, 8, 32, 32, generator=torch.Generator().manual_seed(0))
    roomy, cramped = (Muon([w.to(DEVICE) for w in values[0]], 0.1, 0.1) for _ in range(2))
    matrices = [each.param_groups[0]["params"] for each in (roomy, cramped)]
    for matrix, gradient in zip(matrices[0] + matrices[1], [*values[1]] * 2, strict=True):
        matrix.grad = gradient.to(DEVICE)
    roomy.step(), cramped.step()
    needed = bytes_taken(ledger, roomy.step)
    ledger.memory_bytes = ledger.used_bytes + needed // 3
    cramped.step()
    torch.testing.assert_close(*([matrix.cpu() for matrix in each] for each in matrices))


def test_a_step_without_any_room_says_what_to_do(sample: Sample, ledger: Ledger) -> None:
    trainer = sample("chat").trainer(DEVICE)
    ledger.memory_bytes = ledger.used_bytes
    with pytest.raises(UserError, match="with one sequence at a time; close other programs"):
        trainer.step()


def test_an_evaluation_takes_smaller_pieces(sample: Sample, ledger: Ledger) -> None:
    task, model = sample("vit").task(), sample("vit").trainer(DEVICE).model
    scores = []
    needed = bytes_taken(ledger, lambda: scores.append(task.score(model)))
    ledger.memory_bytes = ledger.used_bytes + needed * 3 // 4
    assert task.score(model).nats_per_token == pytest.approx(scores[0].nats_per_token)


def test_an_evaluation_without_any_room_is_skipped(sample: Sample, ledger: Ledger) -> None:
    task, model = sample("chat").task(), sample("chat").trainer(DEVICE).model
    ours, theirs = socket.socketpair()
    with ours, theirs:
        evaluator = TaskEvaluator(LearnerSocket(ours), task, model)
        usual, ledger.memory_bytes = ledger.memory_bytes, ledger.used_bytes
        assert evaluator.evaluate() is None
        assert b"ran out of memory" in theirs.recv(1 << 16)
        ledger.memory_bytes = usual
        assert evaluator.evaluate()
    assert model.training


def test_a_merge_needs_no_room(sample: Sample, ledger: Ledger) -> None:
    trainer = sample("text").trainer(DEVICE)
    ledger.memory_bytes = ledger.used_bytes
    for p, values in enumerate(weights_of(trainer)):
        trainer.rebase_fragment(p, values, 1.0, steps=0, tokens=0)
    first = np.concatenate(sample("text").first_weights())
    np.testing.assert_array_equal(np.concatenate(weights_of(trainer)), 2 * first)


@pytest.mark.slow
def test_an_rl_step_shrinks_with_the_same_loss(sample: Sample, ledger: Ledger) -> None:
    roomy, cramped = sample("rl").trainer(DEVICE), sample("rl").trainer(DEVICE)
    episodes, results = rewarded_episodes(sample("rl")), []
    for trainer in (roomy, cramped):
        trainer.shares.set_version(0)
        trainer.shares.add(0, episodes)
        trainer.step()  # makes the moments and the reference
    needed = bytes_taken(ledger, lambda: results.append(roomy.step()))
    ledger.memory_bytes = ledger.used_bytes + needed * 9 // 10
    result = cramped.step()
    assert cramped.fit != roomy.fit
    assert result.tokens == results[0].tokens
    assert result.loss == pytest.approx(results[0].loss, abs=1e-5)


def engine_on_device() -> Engine:
    model = torch.nn.Module.to(small_model(), DEVICE)
    return Engine(model, Limits(), lambda: 0.0, drafter=SuffixDrafter())


@pytest.mark.slow
@pytest.mark.parametrize(("at_step", "room_bytes"), [(0, 300_000), (5, 10_000)])
def test_an_engine_shrinks_with_the_same_tokens_and_grows_again(
    at_step: int, room_bytes: int, ledger: Ledger
) -> None:
    wanted = requests(6, num_tokens=10)
    wanted += [replace(each, id=f"{each.id} again", trajectory="twin") for each in wanted[:3]]
    engine, num_shrinks, answers = engine_on_device(), 0, {each.id: [] for each in wanted}
    num_rows = engine.num_rows_of(64)
    for request in wanted:
        engine.submit(request)
    for step in range(1000):
        if step == at_step:
            ledger.memory_bytes = ledger.used_bytes + room_bytes
        try:
            for progress in engine.step():
                answers[progress.id] += [token.token for token in progress.tokens]
            continue
        except torch.OutOfMemoryError:
            num_shrinks += 1
        engine.shrink()
    assert num_shrinks and engine.num_rows_of(64) < num_rows
    assert answers == tokens_of(generate(small_engine(), wanted))
    for version in range(num_shrinks):
        engine.swap(dict(small_model().named_parameters()), version)
    assert engine.num_rows_of(64) == num_rows


def test_an_engine_without_any_room_says_what_to_do(ledger: Ledger) -> None:
    engine = engine_on_device()
    ledger.memory_bytes = ledger.used_bytes
    engine.submit(requests(1)[0])
    with pytest.raises(UserError, match="with one sequence at a time; close other programs"):
        for _ in range(10):
            with pytest.raises(torch.OutOfMemoryError):
                engine.step()
            engine.shrink()


@pytest.mark.slow
@pytest.mark.parametrize("part", ["text", "chat"])
def test_a_first_step_whose_moments_find_no_room_is_repeated(
    part: str, sample: Sample, ledger: Ledger, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another program takes the memory after the passes, and gives it back."""
    roomy, cramped = sample(part).trainer(DEVICE), sample(part).trainer(DEVICE)
    limits, clip = [20_000, ledger.memory_bytes], cramped._clip

    def clip_and_lose_memory() -> bool:
        is_finite = clip()
        ledger.memory_bytes = ledger.used_bytes + limits.pop(0)
        return is_finite

    def shrink(num_examples: int, shrink: Callable[[int], None] = cramped._shrink) -> None:
        ledger.memory_bytes = limits[0]
        shrink(num_examples)

    monkeypatch.setattr(cramped, "_clip", clip_and_lose_memory)
    monkeypatch.setattr(cramped, "_shrink", shrink)
    assert cramped.step().tokens == roomy.step().tokens and not limits
    for ours, theirs in zip(weights_of(cramped), weights_of(roomy), strict=True):
        assert np.linalg.norm(ours - theirs) < 0.01 * np.linalg.norm(theirs)


def test_a_mac_sees_few_widths_and_forgets_their_graphs(
    sample: Sample, ledger: Ledger, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inner_loop, "FORGET_SHAPES_STEPS", 2)
    cleared, widths = [], set()
    module = torch.get_device_module(DEVICE)
    monkeypatch.setattr(module, "clear_graph_cache", lambda: cleared.append(1), raising=False)
    trainer, on_cpu = sample("chat").trainer(DEVICE), sample("chat").trainer("cpu")
    assert trainer.step().loss == pytest.approx(on_cpu.step().loss, abs=1e-4)
    embedding = trainer.model.get_input_embeddings()
    embedding.register_forward_pre_hook(lambda _, inputs: widths.add(inputs[0].shape[1]))
    for _ in range(3):
        trainer.step()
    assert {width % 64 for width in widths if width > PROBE_TOKENS} == {0} and len(cleared) == 2
