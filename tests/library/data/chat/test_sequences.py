"""An answer is learnt, with its reasoning, only behind the prompt that the export gives for it."""

from pathlib import Path
from unittest.mock import patch

import pytest
from costly_cases import exhaustive_but
from family_templates import FAMILY_TEMPLATES, LLAMA3_1, MISTRAL, QWEN3, QWEN3_5, Family
from token_builders import chatml, small_tokenizer, turns

from benchmarks.harness.asked_as_trained import (
    KINDS,
    Row,
    Trained,
    faults,
    published_templates,
    reasoning_chat,
    row_of,
    tokenizer_for,
    train,
)
from p2pdiloco.data.chat.prompt_defaults import defaults_in
from p2pdiloco.data.chat.rendering import NO_REASONING, THINKING_IS_OFF
from p2pdiloco.data.records import Conversation, DataReport
from p2pdiloco.data.tokenizing.examples import to_examples
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.data.tokenizing.task_reader import TaskReader
from p2pdiloco.errors import UserError
from p2pdiloco.export.prompt_check import require_same_prompts
from p2pdiloco.spec import DataSpec

SYSTEM: Row = {"role": "system", "content": "Be brief."}
USUAL = (
    "qwen3",
    "qwen3_5_think",
    "deepseek_r1_distill",
    "gptoss",
    "gemma4",
    "glm4_7",
    "mistral",
    "mistral_nemo",
)


def learnt(trained: Trained) -> str:
    return "".join(trained.asking.decode(each.tokens[each.is_target]) for each in trained.examples)


@pytest.mark.slow
@pytest.mark.parametrize("name", FAMILY_TEMPLATES)
def test_the_common_families_are_asked_as_they_are_trained(name: str, tmp_path: Path) -> None:
    family = FAMILY_TEMPLATES[name]
    for kind in (each for each in KINDS if family.has_tools or "tools" not in each):
        trained = train(family.tokenizer(), [row_of(kind)], tmp_path)
        assert list(faults(trained, row_of(kind))) == [], kind


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    exhaustive_but(published_templates(), "qwen3", "deepseek_r1_distill", "gptoss", "mistral"),
)
def test_a_published_template_asks_as_it_trains_or_is_refused(name: str, tmp_path: Path) -> None:
    tokenizer = tokenizer_for(published_templates()[name])
    for kind in KINDS:
        try:
            trained = train(tokenizer, [row_of(kind)], tmp_path)
        except UserError as error:
            assert "the chat template" in str(error) and "another prompt" not in str(error), kind
            assert name not in USUAL or "tools" in kind
            continue
        assert list(faults(trained, row_of(kind))) == [], kind


@pytest.mark.parametrize("kind", ["plain", "system", "tools"])
@pytest.mark.parametrize("family", [QWEN3, QWEN3_5, LLAMA3_1], ids=range(3))
def test_one_sequence_serves_a_chat_without_reasoning(
    family: Family, kind: str, tmp_path: Path
) -> None:
    assert len(train(family.tokenizer(), [row_of(kind)], tmp_path).sequences()) == 1


@pytest.mark.parametrize("ending", [[], turns("Q")], ids=["answer", "question"])
def test_the_renderings_of_a_chat_without_reasoning_do_not_grow_with_its_turns(
    ending: list[Row], tmp_path: Path
) -> None:
    def num_renderings(num_answers: int) -> int:
        tokenizer = small_tokenizer(chatml())
        render = tokenizer.apply_chat_template
        with patch.object(tokenizer, "apply_chat_template", wraps=render) as spy:
            train(tokenizer, [{"messages": turns(*"QA" * num_answers) + ending}], tmp_path)
        return spy.call_count

    assert num_renderings(200) == num_renderings(20)


def test_the_answers_of_one_tool_loop_share_a_sequence(tmp_path: Path) -> None:
    trained = train(QWEN3.tokenizer(), [row_of("tools with reasoning")], tmp_path)
    assert len(trained.sequences()) == 3


def test_a_chat_is_one_example_that_has_its_common_start_once(tmp_path: Path) -> None:
    trained = train(QWEN3.tokenizer(), [reasoning_chat(5, 100)], tmp_path)
    [example] = trained.examples
    assert len(example.tokens) <= 0.6 * sum(len(each.tokens) for each in example.sequences())


@pytest.mark.parametrize("name", FAMILY_TEMPLATES)
def test_a_run_learns_each_answer_behind_its_prompt_without_trees(
    name: str, tmp_path: Path
) -> None:
    family = FAMILY_TEMPLATES[name]
    for kind in (each for each in KINDS if family.has_tools or "tools" not in each):
        trained = train(family.tokenizer(), [row_of(kind)], tmp_path, prefix_trees=False)
        assert list(faults(trained, row_of(kind))) == [], kind
        assert not any(each.forks for each in trained.examples), kind


@pytest.mark.parametrize("has_trees", [False, True])
@pytest.mark.parametrize("length", [400, 700, 1500, 3000])
def test_each_answer_is_learnt_once_with_its_reasoning_at_any_length(
    length: int, has_trees: bool, tmp_path: Path
) -> None:
    trained = train(QWEN3.tokenizer(), [reasoning_chat(12, 100)], tmp_path, length, has_trees)
    expected = "".join(f"t{number};a{number};" for number in range(12))
    assert "".join(filter("ta0123456789;".__contains__, _without_tags(trained))) == expected
    assert max(len(each.tokens) for each in trained.sequences()) <= length
    assert max(each.num_targets for each in trained.examples) <= length


def _without_tags(trained: Trained) -> str:
    return learnt(trained).replace("think>", "").replace(QWEN3.eos, "")


def test_a_chat_keeps_its_history_if_each_of_its_sequences_fits(tmp_path: Path) -> None:
    row = reasoning_chat(5, 100)
    whole = train(QWEN3.tokenizer(), [row], tmp_path).sequences()
    tight = train(QWEN3.tokenizer(), [row], tmp_path, max(len(each.tokens) for each in whole))
    assert [each.tokens.tolist() for each in tight.sequences()] == [
        each.tokens.tolist() for each in whole
    ]


def test_a_truncated_chat_keeps_the_sequences_that_begin_in_time() -> None:
    chat = Conversation(reasoning_chat(2000, 20)["messages"], "row 1")
    report = DataReport()
    tokenizer = QWEN3.tokenizer()
    examples = to_examples(iter([chat]), DataSpec(sequence_length=200), "chat", tokenizer, report)[
        1
    ]
    sequences = [each for example in examples for each in example.sequences()]
    assert 2 <= len(sequences) <= 4
    assert max(len(each.tokens) for each in sequences) <= 200
    assert list(report.left_out) == ["the ends of rows beyond data.sequence_length = 200 tokens"]


def test_reasoning_that_is_marked_not_to_be_learnt_stays_context() -> None:
    messages = turns("Q", "A")
    messages[1]["reasoning_content"] = "secret"
    chat = Conversation(messages, "", context_parts={1: (("secret", False), ("A", True))})
    tokenizer = small_tokenizer(chatml())
    [example] = to_examples(iter([chat]), DataSpec(), "chat", tokenizer, DataReport())[1]
    assert "secret" in tokenizer.decode(example.tokens)
    assert "secret" not in tokenizer.decode(example.tokens[example.is_target])


def test_a_system_message_that_only_prompts_show_is_not_lost_in_plain_text() -> None:
    chat = Conversation([SYSTEM, *turns("Q", "A")], "row 1")
    with pytest.raises(UserError, match="leaves out system messages"):
        list(to_examples(iter([chat]), DataSpec(), "text", MISTRAL.tokenizer(), DataReport())[1])


@pytest.mark.slow
@pytest.mark.parametrize("name", FAMILY_TEMPLATES)
def test_the_usual_system_message_is_that_of_the_rows(name: str, tmp_path: Path) -> None:
    family = FAMILY_TEMPLATES[name]
    row = row_of("tools" if family.has_tools else "plain")
    rows = [row | {"messages": [SYSTEM, *row["messages"]]}] * 9 + [row]
    trained = train(family.tokenizer(), rows, tmp_path)
    assert defaults_in(trained.asking).system == SYSTEM["content"]
    assert trained.examples[-1].tokens.tolist() == trained.examples[0].tokens.tolist()
    assert list(faults(trained, row)) == []


@pytest.mark.parametrize("kind", ["plain", "tools"])
def test_neither_tools_nor_a_common_question_become_a_system_message(
    kind: str, tmp_path: Path
) -> None:
    rows = [row_of(kind)] * 9 + [row_of("system")]
    assert defaults_in(train(QWEN3.tokenizer(), rows, tmp_path).asking).system is None


def test_reasoning_is_found_beyond_the_first_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TaskReader, "rows_surveyed", 5)
    trained = train(QWEN3.tokenizer(), [row_of("plain")] * 30 + [row_of("reasoning")], tmp_path)
    assert list(faults(trained, row_of("reasoning"))) == []


def test_a_model_that_never_reasons_is_evaluated_without_reasoning(tmp_path: Path) -> None:
    asking = train(QWEN3.tokenizer(), [row_of("plain")], tmp_path).asking
    report = DataReport()
    chat = Conversation(row_of("inline")["messages"], "row 1")
    [example] = to_examples(iter([chat]), DataSpec(sequence_length=512), "chat", asking, report)[1]
    assert "Thought" not in asking.decode(example.tokens)
    assert list(report.left_out) == [THINKING_IS_OFF]


def test_the_lost_reasoning_of_a_greeting_is_named(tmp_path: Path) -> None:
    row = {"messages": reasoning_chat(2, 10)["messages"][1:]}
    assert list(train(LLAMA3_1.tokenizer(), [row], tmp_path).report.left_out) == [NO_REASONING]


def test_a_mismatch_is_refused_with_both_texts(tmp_path: Path) -> None:
    # Test chats cannot show that this template treats a last question with "!" differently.
    template = chatml("{{ 'Urgent: ' if loop.last and '!' in m.content }}{{ m.content }}")
    with pytest.raises(UserError) as refusal:
        train(small_tokenizer(template), [{"messages": turns("Q!", "A")}], tmp_path)
    assert "the export has '<s><go>user\\nUrgent: Q!<end>" in str(refusal.value)
    assert "the training has '<s><go>user\\nQ!<end>" in str(refusal.value)


def test_rendered_rows_are_no_mismatch(tmp_path: Path) -> None:
    row = {"prompt": "<s><go>user\nQ<end>\n<go>assistant\n", "completion": "A"}
    assert train(small_tokenizer(chatml()), [row], tmp_path).examples


def test_the_check_covers_preference_pairs(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"prompt": "Q", "chosen": "A", "rejected": "B"}')
    data = DataSpec(source="files", paths=("a.jsonl",))
    preparation = Preparation(data, "dpo", QWEN3_5.tokenizer(), tmp_path, DataReport())
    list(preparation.examples()[1])
    require_same_prompts(preparation, preparation.tokenizer)
    with pytest.raises(UserError, match="another prompt"):
        require_same_prompts(preparation, small_tokenizer(chatml()))
