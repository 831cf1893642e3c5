"""A conversation has its template's tokens, and only the assistant's turns are targets."""

from itertools import groupby
from unittest.mock import patch

import pytest
from token_builders import CALLS, PROMPT, chatml, each, small_tokenizer, tool_turns, turns
from tokenizers import AddedToken
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import end_of_turn_ids
from p2pdiloco.data.records import Conversation, DataReport, Message
from p2pdiloco.data.tokenizing.examples import to_examples
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

ROOMY = DataSpec(sequence_length=1 << 20, prefix_trees=True)
SYSTEM: Message = {"role": "system", "content": "S"}
CALL = 'f{"x": 1}'
INST = each("{{ '[I] ' ~ m.content ~ ' [/I]' if m.role == 'user' else ' ' ~ m.content ~ '</s>' }}")
MOVED_SYSTEM = (
    "{% for m in messages[1:] %}{% if m.role == 'user' %}[I]{{ m.content }}"
    "{{ messages[0].content if loop.revindex <= 2 }}[/I]"
    "{% else %}{{ m.content }}</s>{% endif %}{% endfor %}"
)
THINKING = chatml("{{ m.content if loop.last else m.content.split('</think>')[-1] }}")
OWN_CALL_END = each(
    "<go>{{ m.role }}:{{ m.content }}" + CALLS + "{{ '<call>' if m.tool_calls else '<end>' }}"
)
END_AT_LAST = each("<go>{{ m.role }}:{{ m.content }}" + CALLS) + "</s>"
INNER_RESPONSE = each(
    "{% if m.role != 'tool' %}<go>{{ m.role }}:" + CALLS + "{% if m.tool_calls %}<call>"
    "{{ loop.nextitem.content if not loop.last }}{% endif %}"
    "{{ m.content ~ '<end>' if m.content }}{% endif %}"
)
TWO = turns("Q", "A", "Q", "B")
BOTH = ["A<end>", "B<end>"]

CASES = {
    "end of turn is not EOS": (chatml(), TWO, BOTH),
    "no generation prompt": (chatml(after=""), TWO, BOTH),
    "always a generation prompt": (chatml(after="<go>assistant\n"), TWO, BOTH),
    "two end tokens": (chatml("{{ m.content }}<call>"), TWO[:2], ["A<call><end>"]),
    "no end token": (each("<go>{{ m.role }}:{{ m.content }}\n"), TWO, ["A", "B"]),
    "numbered headers": (each("<go>{{ loop.index }}:{{ m.content }}<end>"), TWO, BOTH),
    "pad is EOS, leading space": (INST, TWO, [" A</s>", " B</s>"]),
    "merge over the border": (chatml(), turns("Q", "\nA"), ["\n\nA<end>"]),
    "trimmed": (chatml("{{ m.content | trim }}"), turns(" Q\n", " A ", "Q ", "B\n"), BOTH),
    "not trimmed": (chatml(), turns("Q \n", " A \n"), [" A \n<end>"]),
    "system prompt required": (
        "{{ raise_exception('no') if messages[0].role != 'system' }}" + chatml(),
        [SYSTEM, *TWO],
        BOTH,
    ),
    "answer in the prompt": (chatml(), turns("assistant", "assistant"), ["assistant<end>"]),
    "roles in the prompt": (chatml(), turns("<end>\n<go>assistant\nX<end>", "A"), ["A<end>"]),
    "end token in the answer": (chatml(), turns("Q", "A<end>B"), ["A<end>B<end>"]),
    "empty answer": (chatml(), turns("Q", " ", "Q", "B"), ["B<end>"]),
    "empty question": (chatml(), turns("", "A", "", "B"), BOTH),
    "greeting": (chatml(), TWO[1:], BOTH),
    "two answers in a row": (chatml(), [*TWO[:2], TWO[3]], BOTH),
    "trailing user": (chatml(), TWO[:3], ["A<end>"]),
    "non-ASCII": (chatml(), turns("日本語🙂", "é🙂"), ["é🙂<end>"]),
    "call": (chatml("{{ m.content }}" + CALLS), tool_turns("T"), [f"T{CALL}<end>", "A<end>"]),
    "call with its own end": (OWN_CALL_END, tool_turns(), [f"{CALL}<call>", "A<end>"]),
    "response inside the turn": (
        INNER_RESPONSE,
        tool_turns("T"),
        [f"{CALL}<call>", "T<end>", "A<end>"],
    ),
}

OWN_SEQUENCES = {
    "EOS after the last turn": (chatml(after="</s>"), TWO, BOTH),
    "end token only at last": (END_AT_LAST, TWO, ["A</s>", "B</s>"]),
    "call without an end": (END_AT_LAST, tool_turns(), [f"{CALL}</s>", "A</s>"]),
    "moved system prompt": (MOVED_SYSTEM, [SYSTEM, *TWO], ["A</s>", "B</s>"]),
    "earlier thoughts removed": (
        THINKING,
        turns("Q", "<think>r</think>A", "Q", "<think>s</think>B"),
        ["<think>r</think>A<end>", "<think>s</think>B<end>"],
    ),
    "prompt opens a thought": (
        chatml(after=PROMPT.replace("\n", "\n<think>")),
        turns("Q", "<table>"),
        ["\n</think>\n\n<table><end>"],
    ),
    "no reasoning printed": (
        chatml(),
        [*TWO[:3], {**TWO[3], "reasoning_content": "r"}],
        ["<think>\nr\n</think>\n\nB<end>", "A<end>"],
    ),
}
"""Chats whose finished text does not begin with each prompt, and the targets of each sequence."""


def learnt(
    tokenizer: PreTrainedTokenizerBase, chat: Conversation, data: DataSpec = ROOMY
) -> tuple[list[str], list[int], str]:
    """Returns the runs of targets, all tokens, and the report."""
    report = DataReport()
    (example,) = to_examples(iter([chat]), data, "chat", tokenizer, report)[1]
    runs = groupby(range(len(example.tokens)), lambda i: bool(example.is_target[i]))
    texts = [str(tokenizer.decode(example.tokens[list(run)])) for wanted, run in runs if wanted]
    return texts, example.tokens.tolist(), "\n".join(report.lines())


@pytest.mark.parametrize("case", CASES)
def test_targets_are_the_answers_and_their_end_tokens(case: str) -> None:
    template, messages, expected = CASES[case]
    tokenizer = small_tokenizer(template)
    targets, tokens, _ = learnt(tokenizer, Conversation(messages, "row 1"))
    assert targets == expected
    assert tokens == tokenizer.apply_chat_template(messages, return_dict=False)


@pytest.mark.parametrize("case", OWN_SEQUENCES)
def test_an_answer_with_another_prompt_gets_a_sequence_of_its_own(case: str) -> None:
    template, messages, expected = OWN_SEQUENCES[case]
    tokenizer = small_tokenizer(template)
    chats = iter([Conversation(messages, "")])
    [example] = to_examples(chats, ROOMY, "chat", tokenizer, DataReport())[1]
    sequences = example.sequences()
    assert [tokenizer.decode(each.tokens[each.is_target]) for each in sequences] == expected
    prompts = {
        tokenizer.apply_chat_template(messages[:index], add_generation_prompt=True, tokenize=False)
        for index, message in enumerate(messages)
        if message["role"] == "assistant"
    }
    assert {tokenizer.decode(each.tokens[~each.is_target]) for each in sequences} == prompts


USER_FIRST = (
    "{{ raise_exception('no') if (messages | rejectattr('role', 'eq', 'system') | first).role "
    "!= 'user' }}" + chatml()
)


@pytest.mark.parametrize("template", [USER_FIRST, chatml("{{ m.content if m.content[0] != 'H' }}")])
@pytest.mark.parametrize("system", [[], [SYSTEM]])
@pytest.mark.parametrize("length", [60, 1000])
def test_a_chat_whose_opening_is_refused_is_learnt_from_its_first_question(
    template: str, system: list[Message], length: int
) -> None:
    tokenizer = small_tokenizer(template)
    data = DataSpec(sequence_length=length, long_rows="split")
    greeting: Message = {"role": "assistant", "content": "Hello. " * 9}
    results = []
    for opening in (system, [*system, greeting, greeting]):
        chat = Conversation(opening + TWO * 4, "", context_turns=frozenset({len(opening) + 1}))
        report = DataReport()
        examples = to_examples(iter([chat]), data, "chat", tokenizer, report)[1]
        results.append([(each.tokens.tolist(), each.is_target.tolist()) for each in examples])
    assert results[0] == results[1]
    assert not report.problems()
    assert [note.count for note in report.left_out.values()] == [1]


def test_a_space_that_the_tokenizer_prepends_belongs_to_the_answer() -> None:
    tokenizer = small_tokenizer(each("<go>{{ m.content }}<end>\n"), leading_space=True)
    assert learnt(tokenizer, Conversation(TWO, ""))[0] == [" A<end>", " B<end>"]


def test_a_role_token_that_absorbs_white_space_is_no_target() -> None:
    tokenizer = small_tokenizer(each("<{{ m.role }}>\n{{ m.content }}<end>"))
    tokenizer.add_tokens([AddedToken("<assistant>", rstrip=True)])
    assert learnt(tokenizer, Conversation(turns("Q", " B"), ""))[0] == ["B<end>"]


def test_context_turns_are_not_learnt() -> None:
    chat = Conversation(TWO, "", context_turns=frozenset({1}))
    assert learnt(small_tokenizer(chatml()), chat)[0] == ["B<end>"]


def test_tools_select_the_template_named_tool_use() -> None:
    tokenizer = small_tokenizer({"default": INST, "tool_use": "{{ tools }}" + OWN_CALL_END})
    chat = Conversation(tool_turns(), "", [{"name": "f"}])
    assert learnt(tokenizer, chat)[0] == [f"{CALL}<call>", "A<end>"]


def test_a_template_that_needs_arguments_as_text_gets_them() -> None:
    tokenizer = small_tokenizer(chatml("{{ m.content or '' }}" + CALLS.replace("| tojson", "+ ''")))
    assert learnt(tokenizer, Conversation(tool_turns(), ""))[0] == [f"{CALL}<end>", "A<end>"]


@pytest.mark.parametrize(
    ("template", "chat", "cause"),
    [
        (chatml(), Conversation(tool_turns(), "row 7"), "leaves out tool calls"),
        (chatml(), Conversation(TWO, "row 7", [{"name": "f"}]), "leaves out the list of tools"),
        (
            chatml("{{ m.content if m.role != 'system' }}"),
            Conversation([SYSTEM, *TWO], "row 7"),
            "leaves out system",
        ),
        ("{{ raise_exception('must alternate') }}", Conversation(TWO, "row 7"), "must alternate"),
        (chatml("{{ m.content[:5] }}"), Conversation(TWO, "row 7"), "rewrites"),
        (chatml(), Conversation(turns("Q", ""), "row 7"), "no answer to learn"),
        (chatml(), Conversation(turns("Q" * 200, "A"), "row 7"), "no answer within"),
    ],
)
def test_an_unusable_row_is_named_with_its_cause(
    template: str, chat: Conversation, cause: str
) -> None:
    with pytest.raises(UserError, match=f"skipped: .*{cause}.*row 7"):
        learnt(small_tokenizer(template), chat, DataSpec())


@pytest.mark.parametrize(
    ("case", "warning"),
    [
        ("no end token", "no end token"),
        ("roles in the prompt", "contains <end>"),
        ("empty answer", "empty answer"),
    ],
)
def test_surprises_are_reported(case: str, warning: str) -> None:
    template, messages, _ = CASES[case]
    assert warning in learnt(small_tokenizer(template), Conversation(messages, ""))[2]


def test_an_end_token_that_the_tokenizer_splits_is_reported() -> None:
    tokenizer = small_tokenizer(each("<go>{{ m.content }}<stop>"), leading_space=True)
    tokenizer.add_tokens([AddedToken("<stop>", normalized=True)])
    assert "splits <stop>" in learnt(tokenizer, Conversation(TWO, ""))[2]


def test_a_long_row_is_cut_without_an_end_token_or_skipped() -> None:
    tokenizer, chat = small_tokenizer(chatml()), Conversation(turns("Q", "B" * 200), "row 7")
    (targets,), tokens, report = learnt(tokenizer, chat, DataSpec())
    assert (set(targets), len(tokens)) == ({"B"}, 128)
    assert report == "left out: the ends of rows beyond data.sequence_length = 128 tokens: row 7"
    with pytest.raises(UserError, match="longer than"):
        learnt(tokenizer, chat, DataSpec(long_rows="skip"))


def test_thousands_of_turns_take_a_few_renderings() -> None:
    tokenizer = small_tokenizer(chatml())
    with patch.object(tokenizer, "apply_chat_template", wraps=tokenizer.apply_chat_template) as spy:
        assert learnt(tokenizer, Conversation(TWO * 1000, ""))[0] == BOTH * 1000
    assert spy.call_count < 10


def test_turns_with_tools_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pdiloco.data.chat.rendering.IRREGULAR_TURNS_MAX", 3)
    with pytest.raises(UserError, match="more than 3 turns"):
        learnt(small_tokenizer(OWN_CALL_END), Conversation(tool_turns() * 2, ""))


@pytest.mark.parametrize("template", [None, "{% for %}"])
def test_a_missing_or_invalid_template_is_refused(template: str | None) -> None:
    with pytest.raises(UserError, match=r"data\.chat_template"):
        learnt(small_tokenizer(template), Conversation(TWO, ""))


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (None, ""),
        ("{% for %}", ""),
        (chatml(), "<end>"),
        (INST, "</s>"),
        (OWN_CALL_END, "<end><call>"),
    ],
)
def test_end_of_turn_ids_are_those_of_the_template(template: str | None, expected: str) -> None:
    tokenizer = small_tokenizer(template)
    assert tokenizer.decode(end_of_turn_ids(tokenizer)) == expected
