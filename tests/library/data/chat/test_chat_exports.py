"""A chat app's export is read as its user saw it, or else is called by its name."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

Keys = dict[str, Any]
CHAT = [{"role": "user", "content": "Tea?"}, {"role": "assistant", "content": "Gladly."}]


def node(parent: str, role: str, part: object, **keys: object) -> Keys:
    message = {"author": {"role": role}, "content": {"parts": [part]}, **keys}
    return {"parent": parent, "message": message}


def exported(app: str, *messages: tuple[str, str, Keys]) -> Keys:
    """Returns a chat of these roles, texts and further keys, with a retry that was not kept."""
    linked = [(str(i), str(i - 1), *message) for i, message in enumerate(messages)]
    last = str(len(linked) - 1)
    linked += [("retry", "0", "assistant", "Never.", {})] * bool(messages)
    if app == "ChatGPT":
        nodes = {i: node(up, role, text, id=i, **keys) for i, up, role, text, keys in linked}
        return {"title": "Tea", "current_node": last, "mapping": nodes}
    if app == "Claude":
        said = [
            {"uuid": i, "parent_message_uuid": up, "sender": role, "text": text} | keys
            for i, up, role, text, keys in linked
        ]
        return {"current_leaf_message_uuid": last, "chat_messages": said}
    nodes = {
        i: {"parentId": up, "role": role, "content": text} | keys
        for i, up, role, text, keys in linked
    }
    return {"chat": {"history": {"messages": nodes, "currentId": last}, "messages": []}}


def around(app: str, answer: Keys, question: Keys | None = None) -> Keys:
    """Returns a chat of three exchanges, the second of which has these further keys."""
    messages = [(each["role"], each["content"], Keys()) for each in CHAT * 3]
    messages[2:4] = [("user", "Tea?", question or {}), ("assistant", "Gladly.", answer)]
    return exported(app, *messages)


def output(status: str = "completed") -> Keys:
    parts = [{"type": "output_text", "text": "Gladly."}]
    return {"type": "message", "status": status, "content": parts}


APPS = ["ChatGPT", "Claude", "Open WebUI"]
TEXT = {"type": "text", "text": "Gladly."}
THINKING = {"type": "thinking", "thinking": "Hm."}
SEARCH = {"type": "tool_use", "name": "web_search"}
FOLDED = '<details type="reasoning" done="true">\n<summary>Thought</summary>\nHm.\n</details>\n'
PICTURE = {"content_type": "image_asset_pointer", "metadata": {"dalle": {"prompt": "Tea"}}}
WHOLE = [
    ("ChatGPT", {"end_turn": True, "metadata": {"finish_details": {"type": "stop"}}}),
    ("ChatGPT", {"content": {"parts": ['\ue200entity\ue202["word", "Gladly", 0]\ue201.']}}),
    ("ChatGPT", {"content": {"parts": ["Gladly \u30101\u2020a\u3011.\ue200cite\ue202b\ue201"]}}),
    ("Claude", {"text": "Hm.Gladly.", "content": [THINKING, SEARCH, TEXT]}),
    ("Open WebUI", {"content": f"{FOLDED}Gladly.", "annotation": {"rating": 1}}),
    ("Open WebUI", {"content": "", "output": [{"type": "reasoning"}, output()], "done": True}),
]
NOT_LEARNT = [
    ("ChatGPT", {"status": "in_progress"}, "unfinished"),
    ("ChatGPT", {"metadata": {"finish_details": {"type": "interrupted"}}}, "unfinished"),
    ("ChatGPT", {"metadata": {"finish_details": {"type": "max_tokens"}}}, "unfinished"),
    ("ChatGPT", {"end_turn": False}, "unfinished"),
    ("Claude", {"stop_reason": "user_canceled"}, "unfinished"),
    ("Claude", {"content": [TEXT, SEARCH]}, "unfinished"),
    ("Claude", {"chat_feedback": {"type": "downvote"}}, "rated down"),
    ("Open WebUI", {"done": False}, "unfinished"),
    ("Open WebUI", {"error": {"content": "No connection."}}, "unfinished"),
    ("Open WebUI", {"content": "", "output": [output("in_progress")]}, "unfinished"),
    ("Open WebUI", {"output": [output(), {"type": "function_call"}]}, "unfinished"),
    ("Open WebUI", {"annotation": {"rating": -1}}, "rated down"),
]
UNREADABLE: list[tuple[str, Keys, Keys]] = [
    ("ChatGPT", {"content": {"parts": [""]}}, {}),
    ("ChatGPT", {"content": {"content_type": "a new kind"}}, {}),
    ("ChatGPT", {"content": {"content_type": "thoughts"}}, {}),
    ("ChatGPT", {"recipient": "canmore.create_textdoc"}, {}),
    ("ChatGPT", {"author": {"role": "tool"}, "content": {"parts": [PICTURE]}}, {}),
    ("ChatGPT", {}, {"content": {"parts": [PICTURE, "Tea?"]}}),
    ("ChatGPT", {}, {"metadata": {"attachments": [{"name": "menu.pdf"}]}}),
    ("ChatGPT", {}, {"author": {"role": "critic"}}),
    ("Claude", {"content": [THINKING, SEARCH]}, {}),
    ("Claude", {"text": "```\nThis block is not supported on your current device yet.\n```"}, {}),
    ("Claude", {"content": [SEARCH | {"name": "artifacts"}, TEXT]}, {}),
    ("Claude", {}, {"files": [{"file_name": "cup.png"}]}),
    ("Open WebUI", {"content": ""}, {}),
    ("Open WebUI", {"content": FOLDED}, {}),
    ("Open WebUI", {}, {"files": [{"type": "image"}]}),
]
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


def read_chats(folder: Path, *chats: Keys) -> tuple[list[Any], str]:
    """Returns the records of these chats, and the only line that the report has beyond "read"."""
    (folder / "a.json").write_text(json.dumps(chats))
    records, words = read(folder / "a.json")
    _, line = words.splitlines()
    assert line.startswith("left out: ")
    return records, line


@pytest.mark.parametrize(("app", "keys"), WHOLE)
def test_a_finished_answer_is_learnt_as_it_was_shown(tmp_path: Path, app: str, keys: Keys) -> None:
    [chat], line = read_chats(tmp_path, around(app, keys))
    assert chat.messages == CHAT * 3 and not chat.context_turns
    assert line.endswith("of their 3 answers, none")


@pytest.mark.parametrize(("app", "keys", "reason"), NOT_LEARNT)
def test_an_unfinished_or_rejected_answer_is_only_context(
    tmp_path: Path, app: str, keys: Keys, reason: str
) -> None:
    [chat], line = read_chats(tmp_path, around(app, keys))
    assert chat.messages == CHAT * 3 and chat.context_turns == {3}
    assert line.endswith(f"1 {reason}")


@pytest.mark.parametrize(("app", "answer", "question"), UNREADABLE)
def test_an_unreadable_message_ends_the_chat(
    tmp_path: Path, app: str, answer: Keys, question: Keys
) -> None:
    [chat], line = read_chats(tmp_path, around(app, answer, question))
    assert chat.messages == CHAT
    assert "2 from a picture" in line


@pytest.mark.parametrize("app", APPS)
def test_a_chat_without_an_answer_is_no_fault(tmp_path: Path, app: str) -> None:
    chats = [exported(app), exported(app, ("user", "Tea?", {}))]
    assert len(read_chats(tmp_path, *chats, around(app, {}))[0]) == 1


def test_what_chatgpt_did_not_show_is_left_out(tmp_path: Path) -> None:
    chat = exported(
        "ChatGPT",
        ("system", "Be brief.", {}),
        ("user", "I am Al.", {"metadata": {"is_visually_hidden_from_conversation": True}}),
        ("user", "Tea?", {}),
        ("assistant", "I will look.", {"channel": "commentary"}),
        ("assistant", "search(tea)", {"recipient": "web", "status": "in_progress"}),
        ("tool", "A drink.", {}),
        ("assistant", "Gladly.", {}),
    )
    [record], _ = read_chats(tmp_path, chat)
    assert record.messages == CHAT and not record.context_turns


@pytest.mark.parametrize("packing", ["", "zip", "gztar"])
def test_of_an_export_only_the_conversations_are_read(tmp_path: Path, packing: str) -> None:
    folder = tmp_path / "data" / "export"
    (folder / "uploads").mkdir(parents=True)
    (folder / "conversations-000.json").write_text(json.dumps([around("ChatGPT", {})]))
    ratings = [{"message_id": "1", "rating": "thumbsUp"}, {"id": "3", "rating": "thumbs_down"}]
    (folder / "message_feedback.json").write_text(json.dumps(ratings))
    for name in ("chat.html", "file-1.csv", "uploads/a.csv", "../own.csv"):
        (folder / name).write_text("question,answer\nCake?,No.\n")
    path = folder.parent
    if packing:
        path = Path(shutil.make_archive(str(path), packing, path))
    (chat, own), words = read(path)
    assert chat.context_turns == {3} and "own.csv" in own.origin
    assert "left out: the files beside" in words and "skipped" not in words


def test_the_name_conversations_alone_makes_no_export(tmp_path: Path) -> None:
    for name in ("conversations.json", "more.json"):
        (tmp_path / name).write_text(json.dumps([{"messages": CHAT}]))
    assert len(read(tmp_path)[0]) == 2


def test_ratings_that_cannot_be_read_are_refused(tmp_path: Path) -> None:
    (tmp_path / "conversations.json").write_text(json.dumps([around("ChatGPT", {})]))
    (tmp_path / "message_feedback.json").write_text('[{"rating": ')
    assert "message_feedback.json beside it cannot be read" in read(tmp_path)[1]


@pytest.mark.parametrize("nodes", [{"a": 1}, {"a": {"parent": []}}, {"a": node("a", "user", "?")}])
def test_a_damaged_conversation_is_refused(tmp_path: Path, nodes: object) -> None:
    (path := tmp_path / "a.json").write_text(json.dumps([{"title": "", "mapping": nodes}]))
    records, words = read(path)
    assert not records and "row 1" in words


@pytest.mark.parametrize(("program", "content"), UNCLEAR, ids=[name for name, _ in UNCLEAR])
def test_another_export_is_named_with_advice(tmp_path: Path, program: str, content: str) -> None:
    (path := tmp_path / "export").write_text(content)
    for records, words in (read(path), read(tmp_path)):
        assert not records and f"an export of {program}" in words and "convert it" in words
