"""The evaluation process scores base and merged model, and has both answer held-out prompts."""

import asyncio
import json
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from costly_cases import exhaustive
from measured_passes import remembered_passes
from tiny_checkpoint import END_OF_TURN, write_checkpoint

from p2pdiloco.errors import UserError
from p2pdiloco.learn.paired_losses import mean_loss
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Score, Task
from p2pdiloco.tasks.chat import ChatTask
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_process import (
    NotEnoughMemory,
    ProcessOptions,
    running_evaluation_process,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.held_out_evaluation import (
    EvaluationOptions,
    Findings,
    HeldOutEvaluation,
)
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors, genesis_path
from p2pdiloco_daemon.storage.layout import SPEC_FILE
from p2pdiloco_daemon.training.learner.answers import sample_prompts
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations

EVERYTHING = EvaluationOptions(base=True, answers=True)
LENGTH = 40


class Run:
    """A bootstrap peer's directory, and weights that differ from its first ones."""

    def __init__(self, root: Path, task: str, preamble: str = "") -> None:
        rows = [{"question": f"{n}+1?", "answer": f"{preamble}It is {n + 1}."} for n in range(200)]
        if task == "text":
            rows = [{"text": " ".join(row.values())} for row in rows]
        (data := root / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
        draft = {
            "name": "a",
            "task": task,
            "model": {"checkpoint": str(write_checkpoint(root / "model"))},
            "data": {
                "source": "files",
                "paths": (str(data),),
                "sequence_length": LENGTH + len(preamble),
            },
        }
        self.directory = root / "first"
        self.directory.mkdir()
        inputs = Inputs(RunSpec.model_validate(draft), root)
        with remembered_passes():
            self.spec = build_run(inputs, self.directory, is_kept=True).spec
        owner, packed = Identity.generate(), canonical_bytes(self.spec)
        signed = SignedSpec(packed, owner.public_key, owner.sign(bytes_to_sign(packed)))
        (self.directory / SPEC_FILE).write_bytes(signed.pack())
        self.account = LocalEvaluations(every_steps=0, has_own_data=False)
        self.task: Task = open_task(self.spec, RunFiles.in_directory(self.directory))
        self.base, rng = genesis_anchors(self.directory, self.spec), np.random.default_rng(0)
        self.trained = [a + rng.normal(0, 0.1, a.size).astype(np.float32) for a in self.base]

    def model(self, anchors: Sequence[Vector]) -> torch.nn.Module:
        set_weights(model := self.task.model(), self.spec, anchors)
        return model

    def evaluate(
        self, anchors: Sequence[Vector], *wanted: EvaluationOptions, **options: Any
    ) -> list[Findings]:
        """Evaluates in one real process, without a node."""

        async def main() -> list[Findings]:
            evaluation = HeldOutEvaluation(self.spec, self.directory)
            async with running_evaluation_process(
                self.spec, self.directory, ProcessOptions(**options), self.account
            ) as process:
                return [await evaluation.evaluate(process, anchors, each) for each in wanted]

        return asyncio.run(main())


@pytest.fixture(scope="module")
def chat(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return Run(tmp_path_factory.mktemp("chat"), "chat")


@pytest.mark.slow
@pytest.mark.loopback
@pytest.mark.essential
def test_one_child_scores_both_models_and_has_each_answer(chat: Run) -> None:
    part = EvaluationOptions(base=True, loss=False, sample_share=0.2)
    on_part, found = chat.evaluate(chat.trained, part, EVERYTHING)
    expected = chat.task.evaluate_part(chat.model(chat.base), 0.2).nats_per_token
    assert on_part.base.loss == pytest.approx(expected) and on_part.sample_share == 0.2
    assert not (on_part.merged or on_part.samples or on_part.problem)
    num_examples = len(chat.task.held_out)
    assert found.base[1:4] == (0.0, "float32", num_examples)
    assert len(found.base.examples) == chat.account.held_out.num_examples == num_examples
    assert chat.account.account.costs(0.0).standard_sample_s
    assert len(found.samples) == 3 and not found.problem
    sample, prompt = found.samples[0], sample_prompts(chat.task)[0]
    assert sample.prompt == prompt.text and sample.before != sample.after
    pairs = (chat.base, found.base, sample.before), (chat.trained, found.merged, sample.after)
    for anchors, score, answer in pairs:
        model = chat.model(anchors)
        assert score.loss == pytest.approx(chat.task.score(model).nats_per_token)
        assert (answer.text, answer.is_cut) == chat.task.answer(model, prompt, math.inf)


@pytest.mark.loopback
@pytest.mark.exhaustive
def test_a_failure_after_the_score_does_not_lose_it(tmp_path: Path) -> None:
    run = Run(tmp_path, "text")
    genesis_path(run.directory, 0).unlink()
    diverged = [np.full_like(anchor, np.nan) for anchor in run.base]
    found = run.evaluate(diverged, EVERYTHING)[0]
    assert math.isnan(found.merged.loss) and "0.state" in found.problem
    assert found.base is None and not found.samples


@pytest.mark.loopback
@pytest.mark.exhaustive
def test_the_child_gives_the_general_chats_without_the_held_out_loss(tmp_path: Path) -> None:
    run = Run(tmp_path, "chat", preamble="Let me think. " * 8)
    wanted = EvaluationOptions(answers=True, loss=False)
    found = run.evaluate(run.trained, wanted)[0]
    expected = mean_loss(run.task.general_losses(run.model(run.trained)))
    assert found.merged is None and len(found.samples) == 2
    assert (found.general.loss, found.general.num_chats) == (pytest.approx(expected), 20)


@pytest.mark.parametrize("kind", ["chat", exhaustive("text")])
def test_a_larger_sample_begins_with_the_standard_one(
    tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pdiloco.tasks.text.SAMPLE_TOKENS", 2)
    run = Run(tmp_path, kind)
    model = run.model(run.trained)
    whole = run.task.evaluate_part(model, run.task.held_out_size().whole_share)
    assert len(whole.reported_examples()) == len(run.task.held_out)
    for count in (1, 3):
        expected = [pytest.approx(each, rel=1e-5) for each in whole.examples[:count]]
        assert run.task.evaluate_part(model, count).examples == expected
        once = run.task.evaluate_once(model, count, "trained")
        assert once.examples == expected and once.has_reused == (count == 3)
    assert run.task.evaluate_once(model, 0.5, "trained").examples == [
        pytest.approx(each, rel=1e-5) for each in run.task.evaluate_part(model, 0.5).examples
    ]


def test_a_task_with_a_loss_of_its_own_sees_no_share_above_one_and_is_not_paired(
    chat: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Packaged(ChatTask):
        def score(self, model: torch.nn.Module, *, thorough: bool = False) -> Score:
            return replace(super().score(model), nats_per_token=float(self.part_of(100)))

    monkeypatch.setattr("p2pdiloco.tasks.text.SAMPLE_TOKENS", 2)
    score = Packaged(chat.spec, chat.task.files).evaluate_part(chat.model(chat.base), 3)
    assert score.nats_per_token == 100 and score.reported_examples() == ()


@pytest.mark.parametrize("kind", ["chat", exhaustive("text")])
def test_a_part_of_the_sample_is_fixed_and_costs_that_part_of_the_tokens(
    tmp_path: Path, kind: str
) -> None:
    run = Run(tmp_path, kind)
    model = run.model(run.trained)
    passed: list[int] = []
    run.task.score(model)  # the first pass probes the model's head
    embedding = model.get_input_embeddings()
    embedding.register_forward_hook(lambda _, inputs, __: passed.append(inputs[0].numel()))
    full = run.task.score(model).nats_per_token
    full_tokens = sum(passed)
    passed.clear()
    part = run.task.evaluate_part(model, 0.2).nats_per_token
    assert 0.1 * full_tokens < sum(passed) < 0.3 * full_tokens
    assert run.task.evaluate_part(model, 0.2).nats_per_token == part != full
    assert run.task.score(model).nats_per_token == full


def test_a_chat_is_prompted_up_to_its_answer_and_shown_without_the_template(chat: Run) -> None:
    for prompt in chat.task.prompts():
        whole = f"<turn>user\n{prompt.text}<end>\n<turn>assistant\n"
        assert chat.task.tokenizer.decode(prompt.tokens) == whole


@pytest.mark.slow
@pytest.mark.parametrize("task", ["chat", "text"])
def test_long_answers_and_plain_text_have_no_exact_match(tmp_path: Path, task: str) -> None:
    run = Run(tmp_path, task, preamble="Let me think. " * 8)
    assert math.isnan(run.task.score(run.model(run.base)).accuracy)


@pytest.mark.slow
def test_a_text_is_prompted_with_its_opening(tmp_path: Path) -> None:
    task = Run(tmp_path, "text").task
    prompt = next(task.prompts())
    assert prompt.tokens == tuple(task.held_out[0].tokens[: LENGTH // 2]) and "It is" in prompt.text


def test_an_answer_ends_with_its_turn_or_is_cut_by_length_or_time(chat: Run) -> None:
    model, prompt = chat.model(chat.base), next(chat.task.prompts())
    script: list[int] = []

    def force(_module: object, _inputs: object, logits: torch.Tensor) -> None:
        logits[..., script.pop(0) if script else letter] = 1e9

    [letter] = chat.task.tokenizer.encode("z")
    model.lm_head.register_forward_hook(force)
    thrice = 3 * chat.task.held_out[0].num_targets
    assert chat.task.answer(model, prompt, math.inf) == (
        "z" * min(thrice, LENGTH + 1 - len(prompt.tokens)),
        True,
    )
    prompt = replace(prompt, answer_tokens_max=LENGTH)
    room = LENGTH + 1 - len(prompt.tokens)
    assert chat.task.answer(model, prompt, math.inf) == ("z" * room, True)
    assert chat.task.answer(model, prompt, 0.0) == ("z", True)
    script += [letter, letter, END_OF_TURN]
    assert chat.task.answer(model, prompt, math.inf) == ("zz", False)


@pytest.mark.loopback
@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("options", "kind", "words"),
    [
        ({"device": "cuda:99"}, UserError, "--device cuda:99 cannot be used"),
        ({"device": "cpu", "limit_bytes": 10**6}, NotEnoughMemory, "`--memory` allows 1.0 MB"),
    ],
)
def test_the_process_keeps_to_the_device_and_the_memory_limit(
    chat: Run, options: dict[str, object], kind: type[Exception], words: str
) -> None:
    with pytest.RaisesGroup(pytest.RaisesExc(kind, match=words)):
        chat.evaluate(chat.trained, EVERYTHING, **options)
