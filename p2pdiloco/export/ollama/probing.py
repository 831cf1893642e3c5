"""Derives a layout and the format of replies from a Jinja template, by rendering test chats.

The chats consist of placeholders, at which each prompt is cut into its steps. For each kind of
step, a decision tree then chooses among the texts that were seen, by the facts under which they
were seen. `layout.py` defines steps, facts, slots and patterns.

The test chats come from *outlines*, such as ["question", "thinking call", "result"], in which each
string names the contents of one turn.
"""

import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from transformers import PreTrainedTokenizerBase

from p2pdiloco.export.ollama.chats import (
    Call,
    Chat,
    Tool,
    Turn,
    finished_text_of,
    nearest_prompt_of,
    prompt_of,
    with_system_in_question,
)
from p2pdiloco.export.ollama.layout import (
    Branch,
    Fact,
    Form,
    Layout,
    Part,
    Pattern,
    Slot,
    Step,
    ToolsSlot,
    Value,
    shared_values_of,
    steps_of,
)
from p2pdiloco.prefixes import shared_length

_MARK = "xq7"
"""Each placeholder has these characters, and no template has them by itself."""
_PADDING = "\t"
"""It surrounds each text, and is gone if the template trims that text."""
_SYSTEM = f"{_PADDING}{_MARK}system{_PADDING}"
_TOOLS: tuple[Tool, ...] = tuple(
    {
        "type": "function",
        "function": {
            "name": f"{_MARK}tool{letter}",
            "description": f"{_MARK}purpose",
            "parameters": {
                "type": "object",
                "properties": {f"{_MARK}key": {"type": "string", "description": f"{_MARK}use"}},
                "required": [f"{_MARK}key"],
            },
        },
    }
    for letter in "ab"
)
_INDENTS = (None, 2, 4)

_NEEDED = {
    Part.QUESTION: {Value.CONTENT},
    Part.ANSWER: {Value.CONTENT},
    Part.FIRST_CALL: {Value.CALL_NAME, Value.ARGUMENTS},
    Part.FURTHER_CALL: {Value.CALL_NAME, Value.ARGUMENTS},
    Part.RESULT: {Value.CONTENT},
    Part.END: set[Value](),
}
"""The values without which a step counts as not shown."""

_Seen = dict[frozenset[Fact], Pattern]
"""The text of one kind of step, under each combination of facts that a probe had."""


_QUESTION = Turn("user", "qu73059")
_THOUGHT = "th73059"
_ANSWER = "an73059"
_CALL = Call("id7305900", "fn73059", {"key": "value"})

_USUAL_TAGS = ("<think>", "</think>")
"""The tags around reasoning that is part of an answer's text."""
_TAG = r'[<\[][^\s{}"]+'
"""A tag that can stand in a Modelfile's template without quotes."""


@dataclass(frozen=True, slots=True)
class ReplyFormat:
    """What Ollama must know to tell reasoning and tool calls from the text of a reply."""

    think_tags: tuple[str, str] | None = None
    """The tags around reasoning, or None if the model is not asked to reason."""
    call_tag: str = ""
    """The text with which a tool call begins. Without one, Ollama looks for bare JSON."""
    parser: str | None = None
    """The name of a parser that is built into Ollama. Its general one reads only JSON."""


def layout_of(tokenizer: PreTrainedTokenizerBase, bos: str = "") -> Layout | None:
    """Returns the template's layout, or None if it does not show questions and answers in order.

    The layout has tools only if the template writes them and their calls in one of our forms.
    `bos` is left out at the start of a prompt.
    """
    seen = _probe(tokenizer, bos, with_tools=True)
    layout = _layout(seen)
    shows_tools = any(slot.value is Value.TOOLS for slot in layout.slots())
    if not (shows_tools and seen.keys() == set(Part)):
        seen = _probe(tokenizer, bos, with_tools=False)
        layout = _layout(seen)
    return layout if Part.ANSWER in seen else None


def reply_format_of(
    tokenizer: PreTrainedTokenizerBase, layout: Layout, examples: Sequence[str]
) -> ReplyFormat:
    """Returns the format of the replies of a model that has learnt these rendered examples."""
    prompt = prompt_of(Chat([_QUESTION]), tokenizer) or ""
    prompt_end = prompt.partition(_QUESTION.content)[2]
    tags = _printed_tags(tokenizer)
    if tags is None and any(_USUAL_TAGS[0] in text for text in (prompt_end, *examples)):
        tags = _USUAL_TAGS
    if tags and tags[1] in prompt_end:  # The prompt itself closes the reasoning.
        tags = None
    if not layout.has_tools:
        return ReplyFormat(tags)
    forms = {getattr(slot, "form", None) for slot in layout.slots()}
    if forms & {Form.XML, Form.XML_WITH_CAPITALS}:
        # Both of Qwen's parsers read XML calls. "qwen3.5" assumes that a reply starts in reasoning.
        opens_thinking = tags and prompt_end.rstrip().endswith(tags[0])
        return ReplyFormat(tags, parser="qwen3.5" if opens_thinking else "qwen3-coder")
    return ReplyFormat(tags, _call_tag(tokenizer))


def _probe(tokenizer: PreTrainedTokenizerBase, bos: str, *, with_tools: bool) -> dict[Part, _Seen]:
    """Renders all test chats, and collects the patterns of each kind of step."""
    with_system = Chat(_turns(["question"]), _SYSTEM)
    shows_system = _SYSTEM.strip() in (prompt_of(with_system, tokenizer) or "")
    seen: dict[Part, _Seen] = {}
    for chat in _chats(with_tools):
        shown = chat if shows_system else with_system_in_question(chat)
        prompt = nearest_prompt_of(shown, tokenizer) or ""
        for step, pattern in _cut(prompt.removeprefix(bos), chat):
            seen.setdefault(step.part, {}).setdefault(step.facts, pattern)
    return seen


def _chats(with_tools: bool) -> Iterator[Chat]:
    """Yields chats in which each kind of step comes with each usual combination of facts."""
    tool_lists = ((), _TOOLS) if with_tools else ((),)
    for outline in _outlines(with_tools):
        turns = _turns(outline)
        for system, tools, is_off in itertools.product(
            (None, _SYSTEM, ""), tool_lists, (False, True)
        ):
            yield Chat(turns, system, tools, is_off)


def _outlines(with_tools: bool) -> Iterator[list[str]]:
    """Yields chats in which each turn is a few words that say what it has."""
    yield ["question"]
    for answer in ("text", "thinking text"):
        yield ["question", answer, "question", answer, "question"]
        yield [answer, "question"]
    if not with_tools:
        return
    for beside in ("", "text", "thinking", "thinking text"):
        answer = "thinking text" if "thinking" in beside else "text"
        call = [f"{beside} call", "result"]
        two_calls = [f"{beside} call call", "result", "result"]
        for calls in (call, two_calls):
            yield ["question", *calls, *calls, answer, "question", *calls, *calls]
        yield ["question", *call]
        yield ["question", *call, "question"]
        yield [*call, answer, "question"]
        yield call
    yield ["result", "text", "question"]


def _turns(outline: Sequence[str]) -> list[Turn]:
    """Returns the turns of an outline, in which no two placeholders are equal."""
    numbers = itertools.count(100)

    def name() -> str:
        return f"{_MARK}n{next(numbers)}zz"  # Mistral's templates want ids of nine characters.

    def text() -> str:
        return _PADDING + name() + _PADDING

    def call() -> Call:
        return Call(name(), name(), {name(): name(), name(): [1, 2], name(): True})

    turns = []
    for words in map(str.split, outline):
        if words == ["question"]:
            turns.append(Turn("user", text()))
        elif words == ["result"]:
            turns.append(Turn("tool", text(), call_id=name(), tool_name=name()))
        else:
            content = text() if "text" in words else ""
            thinking = text() if "thinking" in words else ""
            calls = tuple(call() for _ in range(words.count("call")))
            turns.append(Turn("assistant", content, thinking, calls))
    return turns


def _cut(prompt: str, chat: Chat) -> list[tuple[Step, Pattern]]:
    """Returns each step with its part of the prompt, which ends at the step's last slot.

    The result is empty if the template reorders the values of different steps, writes one in a form
    that we do not know, or leaves out a needed one.
    """
    steps = list(steps_of(chat))
    items = _items(prompt, chat, steps)
    found: list[tuple[Step, Pattern]] = []
    for index, step in enumerate(steps):
        own = [place for place, (owner, _) in enumerate(items) if owner == index]
        end = len(items) if step.part is Part.END else max(own, default=-1) + 1
        piece, items = items[:end], items[end:]
        pattern = tuple(item for _, item in piece)
        shown = {item.value for item in pattern if isinstance(item, Slot)}
        has_foreign_value = any(owner not in (None, index) for owner, _ in piece)
        has_unknown_form = any(isinstance(item, str) and _MARK in item for item in pattern)
        if has_foreign_value or has_unknown_form or not shown >= _NEEDED[step.part]:
            return []
        found.append((step, pattern))
    return found


def _items(
    prompt: str, chat: Chat, steps: Sequence[Step]
) -> list[tuple[int | None, str | Slot | ToolsSlot]]:
    """Splits the prompt into fixed texts and slots, each with the index of its step, if any."""
    shared = shared_values_of(chat)
    known: dict[str, tuple[int | None, Slot | ToolsSlot]] = {}
    for text, slot in _spellings({Value.SYSTEM: shared[Value.SYSTEM]}):
        known.setdefault(text, (None, slot))
    for index, step in enumerate(steps):
        for text, slot in _spellings(step.values):
            known.setdefault(text, (index, slot))
    if tools_slot := _tools_slot(prompt, shared[Value.TOOLS]):
        known[tools_slot.text(shared[Value.TOOLS])] = (None, tools_slot)
    present = sorted((text for text in known if text in prompt), key=len, reverse=True)
    pieces = re.split(f"({'|'.join(map(re.escape, present))})", prompt) if present else [prompt]
    return [known.get(piece, (None, piece)) for piece in pieces if piece]


def _spellings(values: Mapping[Value, Any]) -> Iterator[tuple[str, Slot]]:
    """Yields each text as which a template may write one of the values, with its slot."""
    for value, given in values.items():
        if not given:
            continue
        is_text = isinstance(given, str)
        is_padded = is_text and given.startswith(_PADDING)
        forms = [Form.AS_IS] if is_text else [Form.JSON, Form.XML, Form.XML_WITH_CAPITALS]
        if is_padded:
            forms += [Form.JSON, Form.TRIMMED]
            # A template that trims two joined texts leaves the padding between them.
            yield given.lstrip(), Slot(value, Form.TRIMMED)
            yield given.rstrip(), Slot(value, Form.TRIMMED)
        for form in forms:
            yield Slot(value, form).text(given), Slot(value, form)


def _tools_slot(prompt: str, tools: Sequence[Tool]) -> ToolsSlot | None:
    """Returns the slot that writes the two tools as the prompt has them, if there is one."""
    if not tools:
        return None
    for is_function_alone, indent in itertools.product((False, True), _INDENTS):
        slot = ToolsSlot(indent, is_function_alone)
        first, second = (re.escape(slot.text([tool])) for tool in tools)
        found = re.search(f"{first}(.*?){second}", prompt, re.DOTALL)
        if found and _MARK not in found[1]:
            return replace(slot, separator=found[1])
    return None


def _layout(seen: Mapping[Part, _Seen]) -> Layout:
    return Layout({part: _decision_tree(patterns) for part, patterns in seen.items()})


def _decision_tree(seen: _Seen) -> Pattern:
    """Returns one pattern that gives each of these under its facts, with few branches.

    The start and the end that all patterns share stay outside the branch. The branch tests the fact
    that leaves the fewest different patterns on its two sides, and each side is solved in turn.
    """
    patterns = list(seen.values())
    if len(set(patterns)) == 1:
        return patterns[0]
    start = _common_start(patterns)
    end = _common_start([each[len(start) :][::-1] for each in patterns])[::-1]
    middles = {facts: each[len(start) : len(each) - len(end)] for facts, each in seen.items()}
    splits = {fact: _split(middles, fact) for fact in Fact}
    useful = (fact for fact, halves in splits.items() if all(halves))
    best = min(useful, key=lambda fact: sum(len(set(half.values())) for half in splits[fact]))
    then, otherwise = map(_decision_tree, splits[best])
    return (*start, Branch(best, then, otherwise), *end)


def _split(seen: _Seen, fact: Fact) -> tuple[_Seen, _Seen]:
    with_fact = {facts: pattern for facts, pattern in seen.items() if fact in facts}
    without = {facts: pattern for facts, pattern in seen.items() if fact not in facts}
    return with_fact, without


def _common_start(patterns: Sequence[Pattern]) -> Pattern:
    columns = zip(*patterns, strict=False)
    equal = itertools.takewhile(lambda column: len(set(column)) == 1, columns)
    return tuple(column[0] for column in equal)


def _printed_tags(tokenizer: PreTrainedTokenizerBase) -> tuple[str, str] | None:
    """Returns the tags that the template itself puts around an answer's reasoning, if any."""
    text = _answered(Turn("assistant", _ANSWER, _THOUGHT), tokenizer)
    found = re.search(rf".*({_TAG})\s*{_THOUGHT}\s*({_TAG})\s*{_ANSWER}", text, re.DOTALL)
    return (found[1], found[2]) if found else None


def _call_tag(tokenizer: PreTrainedTokenizerBase) -> str:
    """Returns the text between the place where an answer would begin and a call's name or JSON."""
    with_text = _answered(Turn("assistant", _ANSWER), tokenizer)
    with_call = _answered(Turn("assistant", calls=(_CALL,)), tokenizer)
    call = with_call[shared_length(with_text, with_call) :]
    return re.split(f'[{{"]|{_CALL.name}', call)[0].strip()


def _answered(answer: Turn, tokenizer: PreTrainedTokenizerBase) -> str:
    return finished_text_of(Chat([_QUESTION, answer]), tokenizer) or ""
