"""Compares the prompt that an export gives for each answer with the text that it is learnt behind.

The rows take the product's way from a file to examples, and the template its way through the run's
record to the export. The comparison itself uses none of the product's code.
"""

import json
import re
from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast

from p2pdiloco.data.chat.rendering import RENDER_ERRORS
from p2pdiloco.data.records import DataReport, Example
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.export.conventions import ChatConventions, conventions_of, tokenizer_as_trained
from p2pdiloco.export.prompt_check import require_same_prompts
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import DataSpec, RunSpec

Row = dict[str, Any]

KINDS = ("plain", "system", "reasoning", "inline", "mixed", "tools", "tools with reasoning")
"""The kinds of chats. `inline` has think blocks in its text, and `mixed` reasons in one answer."""

_PARAMETERS = {
    "type": "object",
    "properties": {"boat": {"type": "string", "description": "Its name."}},
    "required": ["boat"],
}
_FUNCTION = {"name": "find_berth", "description": "Finds a berth.", "parameters": _PARAMETERS}
TOOLS = [{"type": "function", "function": _FUNCTION}]

_MARKUP = re.compile(r"<[^<>\s'\"{}]{1,40}>|\[/?[A-Z_]{3,}\]")


@dataclass(frozen=True, slots=True)
class Trained:
    """The examples of some rows, and the tokenizer of the export."""

    examples: list[Example]
    asking: PreTrainedTokenizerBase
    report: DataReport
    """Those of the run's own check."""

    def sequences(self) -> list[Example]:
        return [each for example in self.examples for each in example.sequences()]

    def prompt(self, messages: Sequence[Row], tools: object = None, **switches: bool) -> str:
        options: dict[str, Any] = {"add_generation_prompt": True, "tokenize": False, **switches}
        return str(self.asking.apply_chat_template(list(messages), tools, **options))


def published_templates() -> dict[str, str]:
    """Returns the chat templates that TRL ships, by name."""
    trl = find_spec("trl")
    assert trl and trl.origin
    paths = sorted(Path(trl.origin).parent.glob("chat_templates/*.jinja"))
    return {path.stem: path.read_text() for path in paths}


def tokenizer_for(template: str) -> PreTrainedTokenizerBase:
    """Returns a tokenizer with a token for each byte, and one for each tag in the template."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    backend = Tokenizer(models.BPE({name: index for index, name in enumerate(alphabet)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    backend.add_special_tokens(sorted({"<s>", "</s>", *_MARKUP.findall(template)}))
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token="<s>", eos_token="</s>", chat_template=template
    )


def row_of(kind: str) -> Row:
    """Returns a chat of three questions, in which each text occurs once."""
    messages: list[Row] = [{"role": "system", "content": "Be brief."}] if kind == "system" else []
    for turn in range(3):
        messages.append({"role": "user", "content": f"Question {turn}?"})
        if "tools" in kind:
            function = {"name": "find_berth", "arguments": {"boat": f"Boat{turn}"}}
            call = {"id": f"call0000{turn}", "type": "function", "function": function}
            messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
            result = {"name": "find_berth", "tool_call_id": call["id"], "content": f"Free {turn}"}
            messages.append({"role": "tool", **result})
        messages.append({"role": "assistant", "content": f"Answer {turn}."})
    answers = [message for message in messages if message["role"] == "assistant"]
    for number, answer in enumerate(answers):
        if "reasoning" in kind or (kind == "mixed" and number == 1):
            answer["reasoning_content"] = f"Thought {number}."
        elif kind == "inline":
            answer["content"] = f"<think>\nThought {number}.\n</think>\n\n{answer['content']}"
    return {"messages": messages, **({"tools": TOOLS} if "tools" in kind else {})}


def reasoning_chat(num_answers: int, size: int, label: str = "") -> Row:
    """Returns a chat whose questions, thoughts and answers all have `size` characters."""

    def text(kind: str, number: int) -> str:
        return f"{label}{kind}{number};".ljust(size, ".")

    messages: list[Row] = []
    for number in range(num_answers):
        answer = {"content": text("a", number), "reasoning_content": text("t", number)}
        messages += [
            {"role": "user", "content": text("q", number)},
            {"role": "assistant", **answer},
        ]
    return {"messages": messages}


def train(
    tokenizer: PreTrainedTokenizerBase,
    rows: Sequence[Row],
    folder: Path,
    length: int = 8192,
    prefix_trees: bool = True,
) -> Trained:
    """Makes the examples of a new run. Raises UserError if the product refuses the rows."""
    (folder / "chats.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    files = DataSpec(
        source="files", paths=("chats.jsonl",), sequence_length=length, prefix_trees=prefix_trees
    )
    data = with_defaults(RunSpec(name="a", data=files)).data
    report = DataReport()
    preparation = Preparation(data, "chat", tokenizer, folder, report)
    examples = list(preparation.examples()[1])
    record = conventions_of(examples, tokenizer, preparation.defaults, report).model_dump_json()
    conventions = ChatConventions.model_validate_json(record)
    asking = tokenizer_as_trained(RunSpec(name="a"), tokenizer, conventions)
    require_same_prompts(preparation, asking)
    return Trained(examples, asking, report)


def faults(trained: Trained, row: Row) -> Iterator[str]:
    """Yields a line for each answer of a `row_of` that is not learnt as the export asks for it."""
    messages = row["messages"]
    reasons = "Thought" in json.dumps(messages)
    for index, message in enumerate(messages):
        if message["role"] != "assistant":
            continue
        texts = re.findall(r"Thought \d\.|Answer \d\.|Boat\d", json.dumps(message))
        history = _as_a_client_sends(trained, messages[:index], row.get("tools"))
        # Where no answer reasons, the prompt must not depend on a client's switch.
        switches = {} if reasons else {"enable_thinking": True}
        prompt = trained.prompt(history, row.get("tools"), **switches)
        learnt = [_learnt_after(prompt, each, trained.asking) for each in trained.sequences()]
        if not any(all(text in each for text in texts) for each in learnt):
            yield f"{texts} are not learnt right behind {prompt[-80:]!r}"


def _learnt_after(prompt: str, sequence: Example, tokenizer: PreTrainedTokenizerBase) -> str:
    """Returns the targets that directly follow the prompt, or "" if the sequence has another."""
    start = tokenizer.encode(prompt, add_special_tokens=False)
    if sequence.tokens[: len(start)].tolist() != start:
        return ""
    num_targets = [*sequence.is_target[len(start) :], False].index(False)
    return str(tokenizer.decode(sequence.tokens[len(start) :][:num_targets]))


def _as_a_client_sends(trained: Trained, messages: Sequence[Row], tools: object) -> list[Row]:
    """Returns the history in the first form that the template prints as the model wrote it.

    Templates differ in the key of reasoning, and in whether they take arguments as JSON text.
    """
    prompts = [str(trained.asking.decode(each.tokens)) for each in trained.sequences()]
    forms = [
        [_in_form(message, key, as_text) for message in messages]
        for as_text in (False, True)
        for key in (None, "reasoning_content", "thinking", "reasoning")
    ]
    for form in forms:
        try:
            prompt = trained.prompt(form, tools)
        except RENDER_ERRORS:  # The template does not take this form.
            continue
        if any(text.startswith(prompt) for text in prompts):
            return form
    return forms[0]


def _in_form(message: Row, reasoning_key: str | None, has_text_arguments: bool) -> Row:
    message = deepcopy(message)
    inline = re.fullmatch(r"<think>\n(.*)\n</think>\n\n(.*)", message["content"])
    if reasoning_key and inline:
        message |= {reasoning_key: inline[1], "content": inline[2]}
    elif reasoning_key and "reasoning_content" in message:
        message[reasoning_key] = message.pop("reasoning_content")
    for call in message.get("tool_calls", ()) if has_text_arguments else ():
        call["function"]["arguments"] = json.dumps(call["function"]["arguments"])
        message["content"] = None
    return message
