"""Rows that belong together are on one side of the held-out split."""

import json
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from token_builders import each, small_tokenizer

from p2pdiloco.data.records import Conversation, DataReport, Message
from p2pdiloco.data.sharding.groups import group_keys
from p2pdiloco.data.sharding.shards import Shard, write_shards
from p2pdiloco.data.tokenizing import preparation
from p2pdiloco.spec import DataSpec

TURNS = each("{{ m.role }}: {{ m.content }}</s>\n")
TOKENIZER = small_tokenizer(TURNS + "{% if add_generation_prompt %}assistant: {% endif %}")
LONG = "The bay is wide. " * 12
Columns = Callable[[int], dict[str, object]]
SHARED: dict[str, Columns] = {
    "passage": lambda group: {"context": f"Bay {group}", "system": LONG},
    "passage in a message": lambda group: {"system": f"{LONG}{group}"},
    "wrapped passage": lambda group: {"system": f"Bay {group} is wide.\n" * 16},
    "passage with options": lambda group: {"story": f"Bay {group}", "options": ["Yes", "No"]},
    "id": lambda group: {"conversation_id": group},
    "opening": lambda group: {"history": [["Which bay?", f"Bay {group}"]]},
}


def write(folder: Path, columns: Columns, num_rows: int = 250) -> None:
    rows = (
        {"question": f"Boat {number}?", "answer": f"group {number // 5}", **columns(number // 5)}
        for number in range(num_rows)
    )
    (folder / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))


def split(folder: Path, *, are_grouped: bool = True, warns: bool = False) -> list[list[str]]:
    """Returns the group of each held-out example, and of each training example."""
    data = DataSpec(source="files", paths=("a.jsonl",), sequence_length=512)
    job = preparation.Preparation(data, "chat", TOKENIZER, folder, DataReport(), folder / "saved")
    task, examples = job.examples()
    if not are_grouped:
        examples = (replace(example, group_keys=b"") for example in examples)
    target = folder / ("grouped" if are_grouped else "ungrouped")
    written = write_shards(examples, task, TOKENIZER, 512, target)
    assert any(written.warnings()) == warns
    shards = map(Shard, sorted(target.glob("*.shard")))
    texts = (str([TOKENIZER.decode(example.tokens) for example in shard]) for shard in shards)
    return [re.findall(r"group \d+", text) for text in texts]


@pytest.mark.slow
@pytest.mark.parametrize("kind", SHARED)
def test_a_group_is_held_out_whole_also_after_resuming(
    tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preparation, "SEGMENT_CHARACTERS", 10_000)
    write(tmp_path, SHARED[kind])
    held_out, trained = split(tmp_path)
    assert held_out and set(held_out).isdisjoint(trained)
    assert len(held_out) + len(trained) == 250
    assert split(tmp_path) == [held_out, trained]


def test_an_instruction_that_all_rows_share_makes_no_group(tmp_path: Path) -> None:
    write(tmp_path, lambda _: {"system": LONG})
    assert split(tmp_path) == split(tmp_path, are_grouped=False)


def test_no_persona_is_kept_from_training(tmp_path: Path) -> None:
    write(tmp_path, lambda group: {"system": f"{LONG}{group % 10}"}, num_rows=350)
    assert split(tmp_path) == split(tmp_path, are_grouped=False)


def test_a_greeting_that_all_chats_share_takes_none_of_them_along(tmp_path: Path) -> None:
    greeting = ["Hello, is anybody there?", "Good morning, this is the harbour office."]
    rows: list[dict[str, object]] = []
    for chat in range(50):
        if chat == 3:
            rows.append({"chat_id": chat, "question": greeting[0], "answer": greeting[1]})
        shared = {"chat_id": chat, "history": [greeting], "answer": f"group {chat}"}
        rows += [{"question": f"Boat {boat}?", **shared} for boat in range(6)]
        rows.append({"chat_id": chat, "question": "Thanks.", "answer": "group 99"})
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    held_out, trained = split(tmp_path)
    assert "group 3" in held_out and set(held_out).isdisjoint(trained)
    assert len(held_out) + len(trained) == 350


def test_a_first_exchange_belongs_to_its_chat_but_not_to_another_picture() -> None:
    first: list[Message] = [{"role": "user", "content": "?"}, {"role": "assistant", "content": "!"}]
    keys = group_keys(Conversation(first, "a"))
    assert keys == group_keys(Conversation(first * 2, "a"))
    assert keys not in group_keys(Conversation(first, "a", subjects=("a picture",)))


def test_rows_that_are_linked_through_others_are_one_group(tmp_path: Path) -> None:
    def chain_of_four(link: int) -> dict[str, object]:
        group, place = divmod(link, 4)
        chat = f"{group}-{(place + 1) // 2}"
        return {"context": f"Bay {link // 2}", "chat_id": chat, "answer": f"group {group}"}

    write(tmp_path, chain_of_four, num_rows=300)
    held_out, trained = split(tmp_path)
    assert held_out and set(held_out).isdisjoint(trained)


def test_a_group_that_is_too_large_stays_in_training(tmp_path: Path) -> None:
    write(tmp_path, lambda group: dict.fromkeys(["context", "answer"], f"group {max(group, 15)}"))
    held_out, trained = split(tmp_path)
    assert held_out and set(held_out).isdisjoint(trained)


@pytest.mark.parametrize(
    "columns",
    [
        lambda group: {"context": f"Bay {group % 3}"},
        lambda group: {"input": f"{LONG}{group % 3}"},
        lambda group: {"context": f"Bay {group // 2}", "chat_id": (group + 1) // 2},
    ],
)
def test_an_overlap_that_cannot_be_avoided_is_warned_of(tmp_path: Path, columns: Columns) -> None:
    write(tmp_path, columns)
    assert split(tmp_path, warns=True) == split(tmp_path, are_grouped=False)
