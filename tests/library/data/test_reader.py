"""Data is read as its owner means it, or skipped or refused with file, row and cause."""

import bz2
import csv
import gzip
import io
import json
import lzma
import os
import random
import tarfile
import tracemalloc
import zipfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pyarrow
import pytest
import zstandard
from costly_cases import exhaustive
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pyarrow import ipc, parquet
from pydantic import TypeAdapter

from p2pdiloco.data.formats import json_rows, unpacking
from p2pdiloco.data.limits import CHUNK_BYTES, ROW_CHARACTERS_MAX
from p2pdiloco.data.paths import find_files, locate
from p2pdiloco.data.reader import PIECE_CHARACTERS_MAX, read_records
from p2pdiloco.data.records import Conversation, DataReport, Document
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

WESTERN = "Le café est fermé à Noël.\nDer Bär läßt grüßen.\n"
RUSSIAN = "Вчера вечером мы пошли в город и долго гуляли по набережной.\n"
JAPANESE = "今日は天気がいいので、公園に散歩に行きました。\n"
TEXTS = ["NA", "007", 'café, "a";\nb']
ROWS = [{"id": index, "text": text} for index, text in enumerate(TEXTS)]
SYSTEM = {"role": "system", "content": "S"}
USER = {"role": "user", "content": "Q"}
ANSWER = {"role": "assistant", "content": "A"}
CHAT = [USER, ANSWER]

quick = settings(
    max_examples=100, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck)
)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(content: str | bytes, name: str = "data") -> str:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(content.encode() if isinstance(content, str) else content)
    return name


def read(*paths: str, **keys: Any) -> tuple[list[Any], str]:
    """Returns the conversations and the texts of the documents, and the report."""
    data, report = (
        DataSpec(source="files" if paths else "datasets", paths=paths, **keys),
        DataReport(),
    )
    records = [r.text if isinstance(r, Document) else r for r in read_records(data, Path(), report)]
    return records, "\n".join(report.lines())


def lines(*rows: object) -> str:
    return "".join(json.dumps(row) + "\n" for row in rows)


def table(rows: list[dict[str, Any]], delimiter: str = ",") -> str:
    writer = csv.DictWriter(text := io.StringIO(), rows[0], delimiter=delimiter)
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()


def columnar(rows: list[Any], open_writer: Any = parquet.ParquetWriter) -> bytes:
    content = pyarrow.Table.from_pylist(rows)
    with open_writer(file := io.BytesIO(), content.schema) as writer:
        writer.write_table(content)
    return file.getvalue()


def zipped(files: dict[str, Any]) -> bytes:
    with zipfile.ZipFile(file := io.BytesIO(), "w") as archive:
        for name, content in files.items():
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)
    return file.getvalue()


def tarred(content: bytes) -> bytes:
    entry = tarfile.TarInfo("./inner")
    entry.size = len(content)
    with tarfile.open(fileobj=(file := io.BytesIO()), mode="w") as archive:
        archive.addfile(entry, io.BytesIO(content))
    return file.getvalue()


def short(value: object) -> str:
    return value[:20] if isinstance(value, str) else type(value).__name__


PACKERS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": lambda content: gzip.compress(content, mtime=0),
    "bzip2": bz2.compress,
    "xz": lzma.compress,
    "zstd": lambda content: zstandard.compress(content[:3]) + zstandard.compress(content[3:]),
    "zip": lambda content: zipped({"inner": content}),
    "tar.gz": lambda content: gzip.compress(tarred(content), mtime=0),
}
TABLES = {
    "lines.txt": lines(*ROWS),
    "lines.json": lines(*ROWS),
    "lines.csv": lines(*ROWS),
    "array.JSONL": json.dumps(ROWS, indent=2),
    "strings": json.dumps(TEXTS),
    "wrapped": json.dumps({"version": 1, "data": ROWS}),
    "splits": json.dumps({"test": ROWS, "train": ROWS}),
    "concatenated": "".join(json.dumps(row, indent=1) for row in ROWS),
    "commas.txt": table(ROWS),
    "tabs.csv": table(ROWS, "\t").encode("utf-16"),
    "declared": "sep=;\r\n" + table(ROWS, ";"),
    "titled.CSV": "Text;\n;\n" + table(ROWS, ";").replace("text", " Text ") + ";\n\n",
    "parquet": columnar(ROWS),
    "arrow-file": columnar(ROWS, ipc.new_file),
    "arrow-stream": columnar(ROWS, ipc.new_stream),
}


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_unicode_is_read_with_or_without_a_mark(mark: str, encoding: str) -> None:
    for text in (WESTERN, RUSSIAN):
        assert read(write((mark + text.replace("\n", "\r\n")).encode(encoding)))[0] == [text]


@pytest.mark.parametrize("num_ascii_lines", [0, CHUNK_BYTES])
@pytest.mark.parametrize(
    ("encoding", "text"), [("cp1252", WESTERN), ("cp1251", RUSSIAN), ("cp932", JAPANESE)], ids=short
)
def test_a_guessed_encoding_is_reported(encoding: str, text: str, num_ascii_lines: int) -> None:
    text = "abc\n" * num_ascii_lines + text
    pieces, report = read(write(text.encode(encoding)))
    assert "".join(pieces) == text
    assert f"guessed to be {encoding}" in report


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("cp1254", "Dün akşam şehre gittik ve sahilde yürüdük, çok yağmur geldi."),
        ("cp1252", "The parcel is late again, and it\u2019s the third time.\n" * 9),
        ("mac_roman", WESTERN),
        ("iso2022_jp", JAPANESE),
    ],
    ids=short,
)
def test_other_code_pages_are_found(encoding: str, text: str) -> None:
    assert read(write(text.encode(encoding)))[0] == [text]


def test_a_named_encoding_replaces_the_guess_but_not_unicode() -> None:
    text = "It costs £5"
    names = [write(text.encode(name), name) for name in ("cp1252", "utf-8", "utf-16")]
    texts, report = read(*names, encoding="cp1252")
    assert texts == [text] * 3 and "guessed" not in report
    with pytest.raises(UserError, match=r"data\.encoding: expected"):
        read(*names, encoding="base64")


@pytest.mark.parametrize("name", TABLES)
def test_a_table_is_recognized_by_its_content(name: str) -> None:
    assert read(write(TABLES[name], name))[0] == TEXTS


@pytest.mark.parametrize(
    "text",
    [
        "[1] A footnote.\n",
        "[![badge](a)](b)\n",
        "{{ title }}\n",
        "Text\nis a word.\n",
        "Text, as we all know it\nis long, or short\n",
        "| question | answer |\n| - | - |\n| a | b |\n",
        'Rows look like\n{"text": "a"}\nand so on.\n',
    ],
)
def test_text_that_resembles_a_table_stays_text(text: str) -> None:
    assert read(write(text))[0] == [text]


def test_named_columns_are_not_passed_over_for_plain_text() -> None:
    names = {"prompt_column": "asked", "completion_column": "said"}
    with pytest.raises(UserError, match=r"typo\.txt: .*those found are: x, a"):
        read(write("x\ta\n" + "Tea?\tYes.\n" * 5, "typo.txt"), **names)
    with pytest.raises(UserError, match=r"notes\.txt: the data is plain text"):
        read(write("Notes.", "notes.txt"), **names)
    (text, chat), report = read("notes.txt", write("asked,said\nQ,A\n", "rows.csv"), **names)
    assert (text, chat.messages) == ("Notes.", CHAT) and "warning" not in report


@pytest.mark.slow
@pytest.mark.parametrize("delimiter", ",;\t|")
@pytest.mark.parametrize("names", [("question", "answer"), ("frage", "antwort")])
@pytest.mark.parametrize(
    "above",
    ["", "Our export\n", "Our export,\n,\n", "# From: a, b\n# To: c\n", "Exported,2024-02-01\n\n"],
)
@pytest.mark.parametrize("between", ["\n", "\n\n", "\n,\n"])
def test_the_header_is_found_below_titles_and_among_empty_rows(
    delimiter: str, names: tuple[str, str], above: str, between: str
) -> None:
    rows = [dict(zip(names, (f"Hi, you; {n}|x", f"Yes, {n}; no"), strict=True)) for n in "abcde"]
    body = table(rows, delimiter).replace("\r\n", between.replace(",", delimiter))
    name = write(above.replace(",", delimiter) + body, "a.csv")
    assert DataSurvey(DataSpec(source="files", paths=(name,)), Path.cwd()).table().rows == rows


def test_joined_files_are_read_without_their_further_headers() -> None:
    assert read(write(("\ufeff" + table(ROWS)) * 2, "a.csv"))[0] == TEXTS * 2


def test_quotes_in_a_tsv_without_quoting_are_text() -> None:
    assert read(write('id\ttext\n1\t"Go," I said\n2\t"b\n'))[0] == ['"Go," I said', '"b']


@pytest.mark.parametrize("packer", PACKERS)
def test_packed_files_are_read_unless_truncated_or_a_bomb(
    packer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for content in (lines(*ROWS).encode(), columnar(ROWS)):
        packed = PACKERS[packer](content)
        assert read(write(packed))[0] == TEXTS
        with pytest.raises(UserError, match=r"data: .*truncated"):
            read(write(packed[:-6]))
    monkeypatch.setattr(unpacking, "UNPACKED_BYTES_FREE", 1000)
    with pytest.raises(UserError, match="more than 200 times its size"):
        read(write(PACKERS[packer](b"a" * 1_000_000)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("a", "é\n".encode() * 200_000 + b"\xe9 ", "line 200001: bytes that are not UTF-8"),
        ("a", WESTERN.encode() + b"\xe9 ", "line 3: bytes that are not UTF-8"),
        ("a", "abc\n" * 9000 + "\0", "line 9001: NUL"),
        ("a", "version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
        ("a", tarred(b"text")[:1024], "truncated"),
        ("a", columnar(ROWS)[:-9], "truncated"),
        ("a", json.dumps(ROWS, indent=1)[:-1], "line 14: after row 3.*ends too early"),
        ("a", "{'text': 'a'}\n", "not valid JSON"),
        ("a", lines(ROWS[0], {"a": 1}, {"a": 2}), r"2 of the 3 rows.*line 2: the columns \(a\)"),
        ("a", lines({"text": None}), "nothing to train on"),
        ("a", lines(*[{"id": 1, "data": ["Q", "A"]}] * 2), "line 1: .*a chat or separate"),
        ("a.json", "{" + '"a": [],' * 400_000, "more than 1,000 keys"),
        ("a.json", "[" * 100_000, "nested more than 64"),
        ("a.csv", 'id,text\n1,"open\n2,b\n3,"c"\n', "line 2: a quote is not closed"),
        ("a.csv", "kind,body\ntext,a\ntext,b\n", r"\(kind, body\).*data.text_column"),
        ("a.csv", "text,Text\na,b\n", "column text twice"),
    ],
    ids=short,
)
def test_a_faulty_file_is_refused(name: str, content: str | bytes, words: str) -> None:
    with pytest.raises(UserError, match=f"^{name}[:,].*{words}"):
        read(write(content, name))


@pytest.mark.parametrize("start", ['{"text": "', lines(*ROWS) + '{"text": "', 'id,text\n1,"'])
def test_an_oversized_row_is_refused(start: str) -> None:
    with pytest.raises(UserError, match=r"line \d: .*more than 16,777,216 characters"):
        read(write(start + "a" * (ROW_CHARACTERS_MAX + 1)))


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("a.txt", "%PDF-1.7\n", "a PDF file"),
        ("a.csv", zipped({"[Content_Types].xml": "<a/>"}), "an office document"),
        ("a.bin", bytes(range(256)), "a binary file"),
        ("a.txt", "", "empty"),
        ("package.json", '{"name": "a"}', "not recognized"),
        ("run.key", "anything", "a key file"),
        ("copy", b"\x08\x01\x12\x40" + b"k" * 64, "a key file"),
        ("a.txt", "-----BEGIN PRIVATE KEY-----\nmadeup", "a key file"),
        ("mine.toml", '# A run\nname = "a"\n[data]\npaths = ["."]\n', "a run spec"),
    ],
    ids=short,
)
def test_other_files_are_skipped_in_a_folder_and_refused_by_name(
    name: str, content: str | bytes, cause: str
) -> None:
    write("kept", "folder/notes")
    with pytest.raises(UserError, match=cause):
        read(write(content, f"folder/{name}"))
    for path in ("folder", "folder/*", write(zipped({"notes": "kept", name: content}))):
        texts, report = read(path)
        assert texts == ["kept"] and cause in report


def test_only_the_data_of_a_folder_is_read() -> None:
    others = ["README.md", "LICENSE", ".git/a", "__MACOSX/a", "node/identity.key", "node/a/log"]
    files = {"rows.jsonl": lines(*ROWS), **dict.fromkeys(others, "not data")}
    for name, content in files.items():
        write(content, f"folder/{name}")
    Path("folder/link").symlink_to("node/a/log")
    for path in ("folder", "folder/**", "f*/**/*", write(zipped(files))):
        assert read(path)[0] == TEXTS
    assert read("folder/README.md")[0] == ["not data"]


@pytest.mark.parametrize("pattern", ["folder", "folder/**/*"])
def test_links_are_followed_once(pattern: str) -> None:
    write("one", "folder/a")
    write("two", "elsewhere/a")
    for name, target in {"b": "../elsewhere", "c": "a", "d": ".", "e": ".", "f": "gone"}.items():
        Path("folder", name).symlink_to(target)
    os.mkfifo("folder/pipe")
    texts, report = read(pattern, "folder/a")
    assert texts == ["one", "two"]
    assert all(words in report for words in ("link to nothing", "a pipe", "a second time"))


def test_paths_begin_at_the_spec_then_at_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = tmp_path / "run [1]"
    monkeypatch.setenv("HOME", str(base))
    for name in ("a[1].TXT", "b", "run [1]/a[1].TXT"):
        write("text", name)
    for pattern in ("a[1].TXT", "*.txt", "~", "~/*.txt"):
        assert find_files([pattern], base, DataReport()) == [base / "a[1].TXT"]
    assert (locate("b", base), locate("c", base)) == (Path("b"), None)
    with pytest.raises(UserError, match=r"\*\.csv: no file matches"):
        read("*.csv")


@pytest.mark.parametrize("unit", ["a line\n", "word ", "x"])
def test_a_long_text_comes_in_bounded_pieces(unit: str) -> None:
    text, calls = unit * 200_000, []
    data = DataSpec(source="files", paths=(write(text),))
    pieces: list[Any] = list(read_records(data, Path(), DataReport(), lambda *c: calls.append(c)))
    assert "".join(piece.text for piece in pieces) == text
    assert all(len(piece.text) <= PIECE_CHARACTERS_MAX for piece in pieces)
    assert all(piece.text.endswith("\n") == ("\n" in unit) for piece in pieces)
    middle = [(False, False)] * (len(pieces) - 2)
    assert [(p.is_first, p.is_last) for p in pieces] == [(True, False), *middle, (False, True)]
    assert calls == sorted(calls) and calls[-1] == (len(text), len(text))


@pytest.mark.slow
@pytest.mark.parametrize("frame", ["plain %s", exhaustive("%s"), '{"data": %s}'])
def test_one_giant_line_is_not_held_in_memory(frame: str) -> None:
    path = write(frame % json.dumps([{"text": "word " * 6000}] * 1000))
    tracemalloc.start()
    try:
        records = read_records(DataSpec(source="files", paths=(path,)), Path(), DataReport())
        assert sum(len(r.text) for r in records if isinstance(r, Document)) >= 30_000_000
        assert tracemalloc.get_traced_memory()[1] < 10_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("row", "messages", "context"),
    [
        (CHAT, CHAT, []),
        ({"Messages": json.dumps(CHAT)}, CHAT, []),
        ({"text": CHAT}, CHAT, []),
        ({"messages": [{"role": "Human", "content": [{"text": "Q"}]}, ANSWER]}, CHAT, []),
        (
            {"system": "S", "messages": [USER, {**ANSWER, "weight": 0}, *CHAT]},
            [SYSTEM, *CHAT, *CHAT],
            [2],
        ),
        (
            {"conversations": [{"from": "human", "value": "Q"}, {"from": "gpt", "value": "A"}]},
            CHAT,
            [],
        ),
        ({"instruction": "Q", "input": None, "output": "A", "text": "# Q\n# A"}, CHAT, []),
        ({"instruction": "Q", "output": "A", "history": [["Q", "A"]]}, CHAT * 2, []),
        (
            {"instruction": "Q", "context": "C", "response": "A"},
            [{**USER, "content": "Q\n\nC"}, ANSWER],
            [],
        ),
        ({"prompt": [*CHAT, USER], "completion": [ANSWER]}, CHAT * 2, [1]),
        ({"question": "Q", "answer": 0}, [USER, {**ANSWER, "content": "0"}], []),
    ],
)
def test_rows_become_conversations(row: object, messages: list[Any], context: list[int]) -> None:
    records, report = read(write(lines(row, row)))
    assert records[1] == Conversation(messages, "data, line 2", None, frozenset(context))
    assert "warning" not in report
    assert read(write(json.dumps(row, indent=1)))[0][0].messages == messages


def test_the_spec_names_columns_and_left_out_content_is_reported() -> None:
    write(table([{"My Q": "Q", "My A": "A", "context": "C", "log": json.dumps(CHAT * 2)}]))
    [record], report = read("data", prompt_column="My Q", completion_column="my a")
    assert record.messages == CHAT and "(not used: context, log)" in report
    assert read("data", messages_column="log")[0][0].messages == CHAT * 2
    assert read("data", text_column="context")[0] == ["C"]
    write(lines({"conversation": "Q", "summary": "A"}))
    assert (
        read("data", prompt_column="conversation", completion_column="summary")[0][0].messages
        == CHAT
    )


@pytest.mark.parametrize(
    ("first", "empty", "answers"),
    [
        (["a"], [], ['["a"]', "[]"]),
        ({"a": 1}, {}, ['{"a": 1}', "{}"]),
        (["a"], None, ['["a"]']),
        ([ANSWER], [], ["A"]),
    ],
)
def test_an_empty_list_is_an_answer_unless_the_answers_are_messages(
    first: object, empty: object, answers: list[str]
) -> None:
    write(lines({"q": "Q", "tags": first}, {"q": "Q", "tags": empty}))
    records, _ = read("data", prompt_column="q", completion_column="tags", labelled=True)
    assert [record.messages[-1]["content"] for record in records] == answers


def test_tool_calls_have_one_form() -> None:
    def calling(arguments: object, content: str | None = None) -> list[object]:
        call = {"type": "function", "function": {"name": "f", "arguments": arguments}}
        result = {"role": "tool", "content": "2"}
        return [USER, {"role": "assistant", "content": content, "tool_calls": [call]}, result]

    tools = [{"type": "function", "function": {"name": "f"}}]
    turns = {"human": "Q", "function_call": '{"name":"f","arguments":{"x":1}}', "observation": "2"}
    sharegpt = [{"from": role, "value": value} for role, value in turns.items()]
    for content in (
        lines({"messages": calling('{"x": 1}'), "tools": tools}),
        lines({"conversations": sharegpt, "tools": '[{"name": "f"}]'}),
        columnar([{"messages": calling({name: 1}), "tools": tools} for name in "xy"]),
    ):
        record = read(write(content))[0][0]
        assert (record.messages, record.tools) == (calling({"x": 1}, ""), tools)


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ('{"text": "cut', "not valid JSON"),
        ('{"text": "a", "text": "b"}', "occurs twice"),
        ('{"text": ' + "[" * 70 + "]" * 70 + "}", "nested more than"),
        ({"text": "\ud83d"}, "lone surrogate"),
        ({"text": ["a"]}, "a list, not text"),
        ({"text": float("nan")}, "empty"),
        ({"question": "Q", "answer": None, "text": "Q"}, "column answer is empty"),
        ({"prompt": str([USER]), "completion": "A"}, "not valid JSON"),
        ({"messages": [USER]}, "no assistant message"),
        ({"messages": [USER, {**ANSWER, "content": None}]}, "no content"),
        ({"messages": [{**USER, "role": "narrator"}, ANSWER]}, "narrator"),
        ({"messages": [{**USER, "content": [{"type": "image"}]}, ANSWER]}, "not text"),
    ],
    ids=short,
)
def test_a_bad_row_is_skipped_with_line_and_cause(row: object, cause: str) -> None:
    texts, report = read(write((row + "\n" if isinstance(row, str) else lines(row)) + lines(*ROWS)))
    assert texts == TEXTS
    assert cause in report and report.endswith("data, line 1")


def test_keys_beside_wrapped_rows_are_reported() -> None:
    records, report = read(write(lines({"source": "C", "pairs": [{"messages": CHAT}]})))
    assert records[0].messages == CHAT and "keys beside the list of rows (source)" in report


def test_ragged_rows_are_skipped() -> None:
    texts, report = read(write(table(ROWS) + "3,a,b\n4\n", "a.csv"))
    assert texts == TEXTS and "a.csv, line 6" in report and "a.csv, line 7" in report


def test_of_a_dataset_only_the_split_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import datasets

    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    splits = {"train": ROWS, "test": ROWS[:1]}
    saved = {name: datasets.Dataset.from_list(rows) for name, rows in splits.items()}
    datasets.DatasetDict(saved).save_to_disk("saved")
    for name, rows in splits.items():
        write(table(rows), f"plain/{name}.csv")
    assert read("saved")[0] == TEXTS
    assert read("plain")[0] == TEXTS and "other split: test" in read("plain")[1]
    for name in ("saved", "plain"):
        assert read(dataset=name)[0] == TEXTS
        assert read(dataset=name, split="test")[0] == TEXTS[:1]
        with pytest.raises(UserError, match=r"data\.split"):
            read(dataset=name, split="other")


KEYS = st.sampled_from(
    [*USER, "messages", "text", "prompt", "answer", "input", "history", "tools", "tool_calls"]
)
VALUES = st.recursive(
    st.sampled_from([None, True, -1.5e-9, USER, ANSWER, "user"]) | st.integers() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=4),
    max_leaves=8,
)


@quick
@given(st.lists(VALUES, max_size=4), st.integers(1, 9), st.sampled_from([None, 1]))
def test_streamed_json_does_not_depend_on_the_chunks(
    monkeypatch: pytest.MonkeyPatch, values: list[Any], size: int, indent: int | None
) -> None:
    monkeypatch.setattr(json_rows, "WHOLE_CHARACTERS_MAX", 5)
    rows = [ROWS[0], *values]
    text = json.dumps({"tags": [1], "data": rows, "version": 1.25}, indent=indent)
    chunks = (text[start : start + size] for start in range(0, len(text), size))
    parser = json_rows.JsonRows(Shapes(DataSpec()), DataReport(), "data")
    assert [row for _, row in parser.from_values(chunks)] == rows


@pytest.mark.parametrize("num_rows", [10, 100, 1000], ids=["whole", "streamed", "beyond a row"])
def test_a_wrapper_with_unknown_key_and_columns_is_a_table_at_any_size(
    num_rows: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(json_rows, "WHOLE_CHARACTERS_MAX", 1000)
    monkeypatch.setattr(json_rows, "ROW_CHARACTERS_MAX", 10_000)
    rows = [{"frage": f"Wer ist {number}?", "antwort": "Anna"} for number in range(num_rows)]
    name = write(json.dumps({"version": 1, "beispiele": rows}), "a.json")
    sample = DataSurvey(DataSpec(source="files", paths=(name,)), Path.cwd()).table()
    assert (sample.rows, sample.error) == (rows, "")


@quick
@given(
    st.lists(st.text('aé0 ,;|\t\n"\\\u2028').filter(str.strip), min_size=1),
    st.sampled_from(",;\t|"),
    st.sampled_from([["text"], ["id", "text"], ["text", "id"]]),
)
def test_csv_cells_come_back(texts: list[str], delimiter: str, columns: list[str]) -> None:
    name = "a.tsv" if delimiter == "\t" else "a.csv"
    if len(columns) == 1 and delimiter != "\t":
        delimiter = ","
    assert (
        read(write(table([dict.fromkeys(columns, t) for t in texts], delimiter), name))[0] == texts
    )


@quick
@given(st.dictionaries(KEYS, VALUES, min_size=2))
def test_any_row_is_read_or_reported(row: dict[str, Any]) -> None:
    records, report = read(write(lines(*ROWS, row)))
    assert len(records) > len(ROWS) or "line 4" in report


@quick
@given(st.sampled_from(list(TABLES)), st.sampled_from(["", "", "", *PACKERS]), st.data())
def test_damage_raises_only_user_errors(name: str, packer: str, data: st.DataObject) -> None:
    content = PACKERS.get(packer, bytes)(Path(write(TABLES[name])).read_bytes())
    start = data.draw(st.integers(0, len(content)))
    with suppress(UserError):
        read(write(content[:start] + data.draw(st.binary(max_size=2)) + content[start + 1 :], name))


@pytest.mark.parametrize("split", ["train[2:4]", "train[20%:40%]"])
def test_a_slice_of_a_split_is_read(split: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", Path("cache").absolute())
    monkeypatch.setattr("datasets.config.HF_UPDATE_DOWNLOAD_COUNTS", False)
    Path("set").mkdir()
    Path("set/train.jsonl").write_text("".join(f'{{"text": "row {n}"}}\n' for n in range(10)))
    assert read(dataset="set", split=split)[0] == ["row 2", "row 3"]


def test_a_completion_that_is_marked_as_bad_is_not_learnt() -> None:
    Path("kto.csv").write_text("prompt,completion,label\na,good,True\nb,bad,False\n")
    [kept], report = read("kto.csv")
    assert kept.messages[-1]["content"] == "good"
    assert "undesirable" in report


@pytest.mark.parametrize("packer", [gzip.compress, zstandard.compress, lambda b: zipped({"a": b})])
@pytest.mark.parametrize("filler", [b"\n", b"\r", b" " * 63 + b"\n"], ids=short)
def test_padding_at_its_end_does_not_let_a_bomb_unpack_further(
    packer: Callable[[bytes], bytes], filler: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unpacking, "UNPACKED_BYTES_FREE", 1000)
    monkeypatch.setattr(unpacking, "UNPACKED_RATIO_MAX", 2)
    monkeypatch.setattr(unpacking, "CHUNK_BYTES", 4096)
    content = lines(*ROWS).encode() + filler * (1_500_000 // len(filler))
    with pytest.raises(UserError, match="times its size"):
        read(write(packer(content + random.Random(0).randbytes(2 << 20))))


def test_what_is_left_out_on_purpose_is_one_line_and_no_problem(tmp_path: Path) -> None:
    (tmp_path / ".DS_Store").write_bytes(b"\0")
    (tmp_path / "README.md").write_text("Our questions.")
    (tmp_path / "a.csv").write_text("Our questions\n\nquestion,answer\nWhy?,So.\n")
    data = DataSpec(source="files", paths=(".", "a.csv"))
    report = DataReport()
    assert len(list(read_records(data, tmp_path, report))) == 1
    sent = TypeAdapter(DataReport).validate_json(TypeAdapter(DataReport).dump_json(report))
    assert sent.problems() == []
    for what in ("hidden", "description", "a second time", "above the header"):
        assert what in sent.left_out_line()
