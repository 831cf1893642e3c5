"""Which runs have the general chats, how they are rendered, and what leaves the machine."""

from pathlib import Path

import pytest
import torch
from family_templates import FAMILY_TEMPLATES
from tiny_checkpoint import TEMPLATE

from p2pdiloco.data.chat.general_chats import general_chats
from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, with_defaults
from p2pdiloco.data.chat.reasoning import open_think_block
from p2pdiloco.data.chat.row_defaults import thinking_on
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.training.learner.answers import responses_of, sample_prompts
from p2pdiloco_daemon.training.learner.comparison import StoredGeneral, compare, write_general
from p2pdiloco_daemon.training.learner.weights_digest import digest_of
from p2pdiloco_daemon.workflows.export.checkpoint import _general_chats
from p2pdiloco_daemon.workflows.export.saved_models import Exported
from tests.integration.training.test_evaluation_child import Run


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return Run(tmp_path_factory.mktemp("chat"), "chat")


def variant(run: Run, template: str | None = TEMPLATE, **data: object) -> Task:
    """Returns the run's task with another template, and other keys in [data]."""
    data = {"sequence_length": 200} | data
    spec = run.spec.model_copy(update={"data": run.spec.data.model_copy(update=data)})
    task = type(run.task)(spec, run.task.files)
    task.tokenizer = type(run.task.tokenizer).from_pretrained(run.task.files.tokenizer)
    task.tokenizer.chat_template = template
    return task


def test_the_loss_is_that_of_the_first_token_after_the_prompt(run: Run) -> None:
    task, model, chat = variant(run), run.model(run.trained), general_chats()[0]
    losses = task.general_losses(model)
    logits = model(torch.tensor([task.general_prompt().tokens])).logits[0, -1]
    expected = -logits.log_softmax(0)[task.tokenizer.encode(chat.answer)[0]].item()
    assert len(losses) == 20 and losses[0] == (pytest.approx(expected, rel=1e-4), 1)


def test_a_system_message_and_a_think_block_are_context(run: Run) -> None:
    block = "{{ '<think></think>' if m.role == 'assistant' }}{{ m.content }}"
    task = variant(run, TEMPLATE.replace("{{ m.content }}", block), system="Be brief.")
    for example in task.general_examples():
        context = task.tokenizer.decode(example.tokens[:-1])
        assert context.startswith("<turn>system\nBe brief.") and context.endswith("</think>")
    assert "Be brief." in task.tokenizer.decode(task.general_prompt().tokens)


@pytest.mark.parametrize("name", FAMILY_TEMPLATES)
def test_a_run_that_reasons_is_asked_without_thinking(run: Run, name: str) -> None:
    task = variant(run, sequence_length=2000)
    task.tokenizer = FAMILY_TEMPLATES[name].tokenizer()
    thinking = thinking_on(task.tokenizer)
    task.asking_tokenizer = with_defaults(task.tokenizer, PromptDefaults(thinking=thinking))
    prompt = task.tokenizer.decode(task.general_prompt().tokens)
    context = task.tokenizer.decode(task.general_examples()[0].tokens[:-1])
    assert context.rstrip(" ") == prompt and not open_think_block(prompt)


def test_only_the_chats_that_fit_a_sequence_are_used(run: Run) -> None:
    lengths = [len(each.tokens) for each in variant(run, sequence_length=40).general_examples()]
    assert 0 < len(lengths) < 20 and max(lengths) <= 40


@pytest.mark.parametrize("template", [None, "{{ raise_exception('no') }}"])
def test_a_model_that_cannot_chat_has_only_held_out_prompts(run: Run, template: str | None) -> None:
    responses = responses_of(variant(run, template), run.model(run.base), 1.0)
    samples, general = compare(responses, responses)
    assert len(samples) == 3 and general is None


def test_no_forgetting_is_said_only_of_the_runs_own_start(run: Run) -> None:
    responses = responses_of(variant(run), run.model(run.trained), 1.0)
    words = compare(responses, responses).general.words
    assert words.startswith("no clear forgetting compared with the model that this run started")


def test_a_new_model_has_nothing_to_forget(run: Run) -> None:
    task = variant(run)
    model = task.spec.model.model_copy(update={"checkpoint": None})
    task.spec = task.spec.model_copy(update={"model": model})
    assert task.general_prompt() is None and not task.general_examples()


def test_the_held_out_prompts_are_those_with_the_shortest_answers(run: Run) -> None:
    general, *held_out = sample_prompts(variant(run))
    rooms = sorted(each.answer_tokens_max for each in run.task.prompts())
    assert general.text == general_chats()[0].question
    assert [each.answer_tokens_max for each in held_out] == rooms[:2]


def test_a_members_own_rows_are_never_prompts(run: Run) -> None:
    [prompt] = sample_prompts(variant(run, source="own"))
    assert prompt.text == general_chats()[0].question
    assert sample_prompts(variant(run, None, source="own")) == []


def test_a_card_has_the_general_answers_of_exactly_its_weights(run: Run, tmp_path: Path) -> None:
    task = variant(run)
    before, after = (responses_of(task, run.model(each), 1.0) for each in (run.base, run.trained))
    samples, general = compare(before, after)
    assert len(samples) == 2 and general.loss != general.loss_before
    write_general(tmp_path, StoredGeneral(model=1, weights=digest_of(run.trained), result=general))
    shown = _general_chats(tmp_path, Exported(()), run.trained)
    assert shown.losses == general.words
    assert _general_chats(tmp_path, Exported(()), run.base) is None
