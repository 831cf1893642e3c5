"""A chat that is too long is split at its turns, and each answer that can fit is learnt once."""

import json
import random
import re
from collections.abc import Iterable
from dataclasses import replace
from importlib.metadata import distribution
from pathlib import Path
from unittest.mock import patch

import pytest
from costly_cases import exhaustive
from pydantic import JsonValue
from token_builders import CALLS, chatml, small_tokenizer, turns
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.checks.dropped_data import length_advice
from p2pdiloco.data.records import Conversation, DataReport, Example, Message
from p2pdiloco.data.sharding.shards import Shard, write_shards
from p2pdiloco.data.tokenizing.examples import to_examples
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import DataSpec, RunSpec, SyncSpec
from p2pdiloco.spec.files import HELD_OUT_SHARD

TOKENIZER = small_tokenizer("{{ 'TOOLS' if tools }}" + chatml("{{ m.content }}" + CALLS))
SYSTEM: Message = {"role": "system", "content": "SYSTEM"}
PARAMETERS: JsonValue = {"type": "object", "properties": {}}
TOOLS: list[JsonValue] = [
    {
        "type": "function",
        "function": {"name": "f", "description": "TOOLS", "parameters": PARAMETERS},
    }
]


def split(
    chats: Iterable[Conversation], length: int, tokenizer: PreTrainedTokenizerBase = TOKENIZER
) -> tuple[list[Example], DataReport]:
    report = DataReport()
    data = DataSpec(sequence_length=length, long_rows="split", prefix_trees=True)
    return list(to_examples(iter(chats), data, "chat", tokenizer, report)[1]), report


def text_of(example: Example, tokenizer: PreTrainedTokenizerBase = TOKENIZER) -> str:
    return str(tokenizer.decode(example.tokens))


def learnt(examples: Iterable[Example], tokenizer: PreTrainedTokenizerBase = TOKENIZER) -> str:
    return "".join(str(tokenizer.decode(each.tokens[each.is_target])) for each in examples)


def numbers(kind: str, text: str) -> list[int]:
    """Finds the labels of questions (q), answers and calls (a), results (r) or thoughts (t)."""
    return [int(number) for number in re.findall(rf"#{kind}(\d+);", text)]


def call(number: int) -> Message:
    function: JsonValue = {"name": "f", "arguments": {"x": f"#a{number};"}}
    calls: JsonValue = [{"id": f"{number:09}", "type": "function", "function": function}]
    return {"role": "assistant", "content": "", "tool_calls": calls}


def result(number: int, size: int = 0) -> Message:
    return {"role": "tool", "content": f"#r{number};" + "." * size, "tool_call_id": f"{number:09}"}


def dialogue(num_answers: int, first: int = 0) -> Conversation:
    texts = [f"#{kind}{first + number};" for number in range(num_answers) for kind in "qa"]
    return Conversation([SYSTEM, *turns(*texts)], "row 1")


def trace(num_calls: int, result_size: int) -> Conversation:
    request, answer = turns("REQUEST", f"#a{num_calls};")
    messages = [SYSTEM, request]
    for number in range(num_calls):
        messages += [call(number) | {"thinking": f"#t{number};"}, result(number, result_size)]
    return Conversation([*messages, answer], "row 1", TOOLS)


def real_template(name: str) -> PreTrainedTokenizerBase:
    path = distribution("trl").locate_file(f"trl/chat_templates/{name}.jinja")
    tokenizer = small_tokenizer(path.read_text())
    tokenizer.add_tokens(["<|im_end|>", "<|eot_id|>", "<end_of_turn>"], special_tokens=True)
    return tokenizer


def random_chat(rng: random.Random) -> tuple[Conversation, dict[int, list[Message]]]:
    """Returns a chat, and the shortest piece for each answer that is to be learnt."""
    messages = [SYSTEM]
    shortest = {}

    def size() -> int:
        return rng.choice([0, 0, 0, 5, 10, 20, 40, 80, 300])

    for _ in range(rng.randint(5, 12)):
        [question] = turns("?" * (1 + size()))
        messages.append(question)
        previous: list[Message] = []
        for _ in range(rng.choice([0, 0, 1, 5])):
            number = len(messages)
            shortest[number] = [SYSTEM, question, *previous, call(number)]
            previous = [call(number), result(number, size())]
            messages += previous
        answer: Message = {"role": "assistant", "content": "." * size() + f"#a{len(messages)};"}
        shortest[len(messages)] = [SYSTEM, question, *previous, answer]
        messages.append(answer)
    marked = frozenset(number for number in shortest if rng.random() < 0.15)
    wanted = {number: piece for number, piece in shortest.items() if number not in marked}
    return Conversation(messages, "row 1", TOOLS, marked), wanted


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(25))
def test_every_answer_that_can_fit_is_learnt_exactly_once(seed: int) -> None:
    rng = random.Random(seed)
    chat, shortest = random_chat(rng)
    length = rng.randint(100, 300)
    examples, report = split([chat], length)

    def fits(messages: list[Message]) -> bool:
        tokens = TOKENIZER.apply_chat_template(messages, tools=TOOLS, return_dict=False)
        return len(tokens[:-1]) <= length  # The line break after the end token is not needed.

    whole = [int(each) for each in re.findall(r'#a(\d+);(?:"})?<end>', learnt(examples))]
    assert whole == [number for number, piece in shortest.items() if fits(piece)]
    counts = report.long_chats
    assert counts.num_answers == len(shortest)
    assert counts.num_answers_cut + counts.num_answers_lost == len(shortest) - len(whole)
    for example in examples:
        text = text_of(example)
        assert len(example.tokens) <= length
        assert text.startswith("TOOLS<s><go>system\nSYSTEM<end>\n<go>user\n")
        assert set(numbers("r", text)) <= set(numbers("a", text))


@pytest.mark.parametrize("template", ["qwen3", exhaustive("qwen2_5"), exhaustive("llama3_1")])
def test_a_trace_of_30_calls_keeps_its_request_and_loses_no_call(template: str) -> None:
    tokenizer = real_template(template)
    examples, _ = split([trace(30, 200)], 2560, tokenizer)
    assert len(examples) > 3
    assert numbers("a", learnt(examples, tokenizer)) == list(range(31))
    assert numbers("t", learnt(examples, tokenizer)) == list(range(30))
    for sequence in (each for example in examples for each in example.sequences()):
        text = text_of(sequence, tokenizer)
        assert len(sequence.tokens) <= 2560
        assert [text.count(part) for part in ("SYSTEM", "TOOLS", "REQUEST")] == [1, 1, 1]
        assert numbers("r", text) == numbers("a", text)[:-1]


@pytest.mark.slow
def test_a_chat_of_4000_messages_loses_no_answer_for_twice_the_tokens() -> None:
    chat = dialogue(2000)
    examples, report = split([chat], 1024)
    assert numbers("a", learnt(examples)) == list(range(2000))
    assert report.lines() == [
        f"split: 1 long chat into {len(examples)} examples; 2,000 of 2,000 answers are whole"
    ]
    assert not length_advice(report)
    whole = TOKENIZER.apply_chat_template(chat.messages, return_dict=False)
    assert report.long_chats.num_tokens < 2.1 * len(whole)
    exchange_tokens = 35
    assert all(1024 - exchange_tokens < len(each.tokens) <= 1024 for each in examples)
    assert all(each.is_target.argmax() > 512 - exchange_tokens for each in examples[1:])


@pytest.mark.slow
@pytest.mark.parametrize("result_size", [exhaustive(0), 500])
def test_the_work_is_linear_in_the_length_of_a_trace(result_size: int) -> None:
    def num_rendered(num_calls: int) -> int:
        render = TOKENIZER.apply_chat_template
        with patch.object(TOKENIZER, "apply_chat_template", wraps=render) as spy:
            split([trace(num_calls, result_size)], 256)
        return sum(len(each.args[0]) for each in spy.call_args_list)

    assert num_rendered(200) < 4.4 * num_rendered(50)


def test_roles_alternate_for_a_template_that_demands_it() -> None:
    tokenizer = real_template("gemma3")
    examples, _ = split([dialogue(30)], 300, tokenizer)
    assert numbers("a", learnt(examples, tokenizer)) == list(range(30))


def test_no_piece_begins_between_a_call_and_a_later_result() -> None:
    messages = turns("REQUEST")
    for number in range(0, 30, 2):
        messages += [
            call(number),
            call(number + 1),
            result(number + 1),
            *turns("?"),
            result(number),
        ]
    examples, _ = split([Conversation(messages, "")], 256)
    assert numbers("a", learnt(examples)) == list(range(30))
    assert all(
        set(numbers("r", text)) <= set(numbers("a", text)) for text in map(text_of, examples)
    )


def test_parts_that_are_marked_not_to_learn_stay_context() -> None:
    parts = dict.fromkeys(range(1, 40, 2), (("no", False), ("yes", True)))
    examples, _ = split([Conversation(turns("Q", "noyes") * 20, "", context_parts=parts)], 100)
    assert learnt(examples) == "yes<end>" * 20


def test_reasoning_that_is_too_long_is_cut_and_crowds_out_no_later_answer() -> None:
    tokenizer = real_template("qwen3")
    messages = turns("Q", f"<think>{'.' * 500}</think>#a0;") + dialogue(9, 1).messages[1:]
    examples, report = split([Conversation(messages, "")], 200, tokenizer)
    assert learnt(examples[:1], tokenizer).startswith("<think>\n....")
    assert numbers("a", learnt(examples, tokenizer)) == list(range(1, 10))
    assert report.long_chats.num_answers_cut == 1


def test_answers_that_cannot_fit_are_counted_and_the_advised_length_fits_them() -> None:
    messages = dialogue(30).messages + turns("Q", "B" * 200, "?" * 150, "#a30;", "Q", "#a31;")
    chat = Conversation(messages, "row 1")
    examples, report = split([chat], 128)
    assert re.search(r"#a29;<end>B{80,}#a31;<end>$", learnt(examples))
    assert report.lines()[-1].endswith("31 of 33 answers are whole, 1 cut short, 1 left out")
    assert length_advice(report)[0].startswith("--max-length 256 ")
    assert split([chat], 256)[1].lines()[-1].endswith("33 of 33 answers are whole")


@pytest.mark.parametrize("size", [5, 500, 50_000])
def test_a_single_exchange_becomes_what_truncation_makes_of_it(size: int) -> None:
    chat = Conversation(turns("Q", "B" * size), "")
    [cut] = to_examples(iter([chat]), DataSpec(), "chat", TOKENIZER, DataReport())[1]
    [example], _ = split([chat], 128)
    assert (text_of(example), learnt([example])) == (text_of(cut), learnt([cut]))


def shards_in(folder: Path) -> tuple[list[Example], list[Example]]:
    trained = [example for path in folder.glob("train-*") for example in Shard(path)]
    return trained, list(Shard(folder / HELD_OUT_SHARD))


def chats_of(examples: list[Example]) -> list[int]:
    """Returns the chat of each example, where chat n has the answers from 100 n on."""
    return [numbers("a", learnt([each]))[0] // 100 for each in examples]


def test_the_pieces_of_a_chat_are_held_out_together(tmp_path: Path) -> None:
    examples, _ = split([dialogue(3, 100 * number) for number in range(200)], 96)
    summary = write_shards(examples, "chat", TOKENIZER, 96, tmp_path)
    trained, held_out = shards_in(tmp_path)
    assert (summary.num_rows, summary.num_held_out_rows, summary.num_held_out) == (196, 4, 8)
    assert sorted(map(text_of, trained + held_out)) == sorted(map(text_of, examples))
    assert set(chats_of(held_out)).isdisjoint(chats_of(trained))
    assert len(set(chats_of(held_out[:4]))) == 4


@pytest.mark.parametrize("are_grouped", [True, False])
def test_a_chat_that_continues_a_held_out_one_is_held_out_with_it_or_left_out_whole(
    tmp_path: Path, are_grouped: bool
) -> None:
    chats = [dialogue(size, 100 * number) for number in range(101) for size in (1, 3)]
    examples, _ = split(chats, 96)
    if not are_grouped:
        examples = [replace(each, group_keys=b"") for each in examples]
    summary = write_shards(examples, "chat", TOKENIZER, 96, tmp_path)
    trained, held_out = shards_in(tmp_path)
    assert bool(summary.num_copies) != are_grouped
    assert set(chats_of(held_out)).isdisjoint(chats_of(trained))


@pytest.mark.parametrize("num_short", [0, 199])
def test_a_chat_that_is_much_of_the_data_is_trained_on(tmp_path: Path, num_short: int) -> None:
    chats = [dialogue(1, 1000 + number) for number in range(num_short)]
    chats.insert(25, dialogue(210))  # The first row to be held out of 200 is at this place.
    write_shards(split(chats, 96)[0], "chat", TOKENIZER, 96, tmp_path)
    assert set(numbers("a", learnt(shards_in(tmp_path)[0]))) >= set(range(210))


def test_validation_chats_with_the_same_opening_are_each_held_out(tmp_path: Path) -> None:
    start = dialogue(6)
    chats = [replace(start, messages=start.messages + turns("Q", end)) for end in "XY"]
    validation, _ = split(chats, 96)
    write_shards(split([dialogue(1)], 96)[0], "chat", TOKENIZER, 96, tmp_path, None, validation)
    assert sorted(map(text_of, shards_in(tmp_path)[1])) == sorted(map(text_of, validation))


def test_saved_segments_keep_the_pieces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pdiloco.data.tokenizing.preparation.SEGMENT_CHARACTERS", 200)
    rows = [json.dumps({"messages": dialogue(size).messages}) for size in (5, 1, 8, 1, 6)]
    (tmp_path / "chats.jsonl").write_text("\n".join(rows))
    data = DataSpec(source="files", paths=("chats.jsonl",), sequence_length=96, long_rows="split")

    def prepared() -> tuple[str, DataReport]:
        report = DataReport()
        preparation = Preparation(data, "chat", TOKENIZER, tmp_path, report, tmp_path / "saved")
        return repr(list(preparation.examples()[1])), report

    first = prepared()
    assert len(list((tmp_path / "saved").iterdir())) == 2
    assert prepared() == first


@pytest.mark.parametrize("strategy", ["quorum", "diloco", "gossip", "factored"])
def test_runs_split_by_default(strategy: str) -> None:
    def long_rows(data: DataSpec) -> str:
        sync = SyncSpec.model_validate({"strategy": strategy, "num_fragments": 1})
        draft = RunSpec(name="run", data=data, sync=sync)
        return with_defaults(draft).data.long_rows

    assert long_rows(DataSpec(source="own")) == "split"
    assert long_rows(DataSpec(source="own", long_rows="truncate")) == "truncate"
