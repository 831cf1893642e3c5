"""A chat program's export is read where its roles are clear, and else called by its name."""

import json
import zipfile
from pathlib import Path
from typing import Any

import pytest

from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

CHAT = [{"role": "user", "content": "Tea?"}, {"role": "assistant", "content": "Gladly."}]


def node(parent: str, role: str, part: object, **keys: str) -> dict[str, Any]:
    message = {"author": {"role": role}, "content": {"parts": [part]}, **keys}
    return {"parent": parent, "message": message}


def said(name: str, parent: str, sender: str, text: str) -> dict[str, Any]:
    content = [{"type": "thinking", "thinking": "Hm."}, {"type": "text", "text": text}]
    keys = {"uuid": name, "parent_message_uuid": parent}
    return keys | {"sender": sender, "text": text, "content": content}


TREE = {
    "root": {"parent": None, "message": None},
    "a": node("root", "system", ""),
    "b": node("a", "user", "Tea?"),
    "c": node("b", "assistant", "search(tea)", recipient="web"),
    "d": node("c", "tool", "A drink."),
    "e": node("d", "assistant", "Gladly.\ue200cite\ue202turn0\ue201"),
    "f": node("e", "user", {"content_type": "image_asset_pointer"}),
    "g": node("f", "assistant", "A cup."),
    "retry": node("b", "assistant", "No."),
}
CLEAR = {
    "ChatGPT": {"title": "Tea", "current_node": "g", "mapping": TREE},
    "Claude": {
        "chat_messages": [
            said("a", "0", "human", "Tea?"),
            said("b", "a", "assistant", "No."),
            said("c", "a", "assistant", "Gladly."),
        ]
    },
    "Open WebUI": {"id": "1", "chat": {"messages": [each | {"id": "1"} for each in CHAT]}},
}
TELEGRAM = {"type": "private_group", "messages": [{"from": "Al", "from_id": "user1", "text": "a"}]}
UNCLEAR = [
    ("Telegram", json.dumps(TELEGRAM, indent=1)),
    ("Telegram", json.dumps({"chats": {"list": [TELEGRAM]}})),
    ("Discord", json.dumps({"guild": {}, "messages": [{"author": {"id": "1"}, "content": "a"}]})),
    ("Discord", 'AuthorID,Author,Date,Content\n"1","Al","2026-01-01","Tea?"\n'),
    ("Slack", json.dumps([{"user": "U1", "text": "Tea?", "ts": "1700000000.000100"}])),
    ("Messenger", json.dumps({"messages": [{"sender_name": "Al", "timestamp_ms": 1}]})),
    ("WhatsApp", "1/2/26, 9:41\u202fPM - Messages are encrypted.\n1/2/26, 9:42 PM - Al: Tea?\n"),
    ("WhatsApp", "[01.02.26, 09:41:00] Al: Tea?\nOr not?\n[01.02.26, 09:42:10] Bo: Gladly.\n"),
]


def read(path: Path) -> tuple[list[Any], str]:
    data, report = DataSpec(source="files", paths=(str(path),)), DataReport()
    try:
        return list(read_records(data, Path(), report)), "\n".join(report.lines())
    except UserError as error:
        return [], str(error)


@pytest.mark.parametrize("program", CLEAR)
def test_a_conversation_is_read_as_its_user_last_saw_it(tmp_path: Path, program: str) -> None:
    for content in (CLEAR[program], [CLEAR[program]]):
        with zipfile.ZipFile(path := tmp_path / "export.zip", "w") as archive:
            archive.writestr("chat.html", "<html>the same again</html>")
            archive.writestr("conversations.json", json.dumps(content))
        assert [record.messages for record in read(path)[0]] == [CHAT]


@pytest.mark.parametrize("nodes", [{"a": 1}, {"a": {"parent": []}}, {"a": node("a", "user", "?")}])
def test_a_damaged_conversation_is_refused(tmp_path: Path, nodes: object) -> None:
    (path := tmp_path / "a.json").write_text(json.dumps([{"title": "", "mapping": nodes}]))
    records, words = read(path)
    assert not records and "row 1" in words


@pytest.mark.parametrize(("program", "content"), UNCLEAR, ids=[name for name, _ in UNCLEAR])
def test_another_export_is_named_with_advice(tmp_path: Path, program: str, content: str) -> None:
    (path := tmp_path / "export").write_text(content)
    for words in (read(path)[1], read(tmp_path)[1]):
        assert f"an export of {program}" in words and "convert it" in words


def test_what_an_export_loses_is_reported_by_reason(tmp_path: Path) -> None:
    path = tmp_path / "a.json"
    path.write_text(json.dumps([CLEAR["ChatGPT"]]))
    _, words = read(path)
    for remark in ("left out: earlier edits", "left out: tools", "changed: citation", "up to its"):
        assert remark in words


def from_chatgpt(answer: str) -> dict[str, Any]:
    nodes = {"a": node("", "user", "Tea?"), "b": node("a", "assistant", answer)}
    return {"title": "Tea", "current_node": "b", "mapping": nodes}


THOUGHT = '<details type="reasoning" done="true">\n<summary>Thought</summary>\nHm.\n</details>\n'


@pytest.mark.parametrize(
    "row",
    [
        from_chatgpt('\ue200entity\ue202["word", "Gladly", 0]\ue201.'),
        from_chatgpt("Gladly \u30101:0\u2020source\u3011."),
        {"chat": {"messages": [CHAT[0], CHAT[1] | {"content": f"{THOUGHT}Gladly."}]}},
    ],
    ids=["linked name", "bracketed citation", "folded reasoning"],
)
def test_an_answer_is_learnt_as_it_was_shown(tmp_path: Path, row: object) -> None:
    (tmp_path / "a.json").write_text(json.dumps([row]))
    data = DataSpec(source="files", paths=("a.json",))
    report = DataReport()
    records: list[Any] = list(read_records(data, tmp_path, report))
    assert records[0].messages == CHAT
    assert report.changed or report.left_out


def test_a_message_of_an_unknown_role_is_warned_of(tmp_path: Path) -> None:
    row = from_chatgpt("Gladly.")
    row["mapping"]["a"] = node("", "User", "Tea?")
    (tmp_path / "a.json").write_text(json.dumps([row]))
    assert "warning: an exported chat is learnt without a message" in read(tmp_path / "a.json")[1]
