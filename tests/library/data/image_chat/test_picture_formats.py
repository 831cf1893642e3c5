"""Each format yields the same chat, a row that cannot be used is named, and columns are found."""

import base64
import io
import json
import re
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pytest
from openpyxl import Workbook
from PIL import Image
from pyarrow import ipc, parquet

from p2pdiloco.data.checks.dropped_data import dropped_data_warnings
from p2pdiloco.data.image_chat.chat import PICTURE_MARK, PictureChat, with_parts
from p2pdiloco.data.image_chat.detection import LABEL_QUESTION, find_pictures
from p2pdiloco.data.image_chat.rows import DEFAULT_QUESTION
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec
from tests.support.picture_chats import read_picture_chats

MANUAL = Path(__file__).parents[4] / "docs/reference/pictures.md"
COLOURS = ("red", "green", "blue")


def png(colour: str) -> bytes:
    file = io.BytesIO()
    Image.new("RGB", (40, 20), colour).save(file, "PNG")
    return file.getvalue()


RED = base64.b64encode(png("red")).decode()
RED_URL = f"data:image/png;base64,{RED}"
IMAGE = {"type": "image"}
TEXT = {"type": "text", "text": "What?"}
ANSWER = {"role": "assistant", "content": "That."}


def user(content: Any) -> dict[str, Any]:
    return {"role": "user", "content": content}


def chat(content: Any, **columns: Any) -> dict[str, Any]:
    return {"messages": [user(content), ANSWER], **columns}


GOOD = chat("<image>What?", images=["red.png"])


@pytest.fixture(autouse=True)
def beside_a_data_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for colour in COLOURS:
        write(f"{colour}.png", png(colour))
    write("images/deep/inner.png", png("red"))
    write("cut.png", png("red")[:50])


def write(name: str, content: bytes | str) -> str:
    path = Path("data", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return str(path)


def jsonl(*rows: Any) -> str:
    return write("rows.jsonl", "".join(json.dumps(row) + "\n" for row in rows))


def spec(path: str, **keys: Any) -> DataSpec:
    return DataSpec(source="files", paths=(path,), **keys)


class Read:
    """The chats of a file, and the report about it."""

    def __init__(self, path: str, question: str | None = None, **keys: Any) -> None:
        self.report = DataReport()
        data = spec(path, question=question, **keys)
        chats = read_picture_chats(data, Path(), self.report, side_max=16)
        self.chats = list(chats)
        self.texts = [spelt_out(each) for each in self.chats]


def as_detected(path: str) -> Read:
    choice = find_pictures(DataSurvey(spec(path), Path()))
    assert choice is not None
    assert choice.is_clear
    return Read(path, choice.question, **choice.keys)


def spelt_out(chat: PictureChat) -> str:
    """Returns the messages as one line, with the colour of each picture in its place."""
    text = " | ".join(str(message["content"]) for message in chat.messages)
    assert text.count(PICTURE_MARK) == len(chat.pictures)
    for picture in chat.pictures:
        pixel = np.asarray(Image.open(io.BytesIO(picture.jpeg)))[0, 0]
        text = text.replace(PICTURE_MARK, f"[{COLOURS[pixel.argmax()]}]", 1)
    return text


FORMATS = {
    "trl": chat([IMAGE, TEXT], images=["red.png"]),
    "trl-one-image": chat([IMAGE, TEXT], image="red.png"),
    "trl-without-parts": chat("What?", images=["red.png"]),
    "trl-inline-image": chat([{"type": "image", "image": "red.png"}, TEXT]),
    "trl-inline-path": chat([{"type": "image", "path": "red.png", "text": None}, TEXT]),
    "trl-prompt": {"prompt": [user([IMAGE, TEXT])], "completion": [ANSWER], "images": ["red.png"]},
    "messages-as-text": {"messages": json.dumps([user([IMAGE, TEXT]), ANSWER]), "image": "red.png"},
    "bare-messages": [user([{"type": "image", "image": "red.png"}, TEXT]), ANSWER],
    "llama-factory": GOOD,
    "alpaca": {
        "instruction": "<image>What?",
        "input": "",
        "output": "That.",
        "images": ["red.png"],
    },
    "llava": {
        "id": "7",
        "image": "deep\\inner.png",
        "conversations": [
            {"from": "human", "value": "<image>\nWhat?"},
            {"from": "gpt", "value": "That."},
        ],
    },
    "other-names": {"dialog": GOOD["messages"], "Photo": "red.png"},
    "openai": chat([{"type": "image_url", "image_url": {"url": RED_URL, "detail": "low"}}, TEXT]),
    "openai-responses": chat([{"type": "input_image", "image_url": RED_URL}, TEXT]),
    "anthropic": chat([{"type": "image", "source": {"type": "base64", "data": RED}}, TEXT]),
    "gemini": {
        "contents": [
            {"role": "user", "parts": [{"inlineData": {"data": RED}}, {"text": "What?"}]},
            {"role": "model", "parts": [{"text": "That."}]},
        ]
    },
    "ollama": {"messages": [{**user("What?"), "images": [RED]}, ANSWER]},
    "table": {"file": "red.png", "question": "What?", "answer": "That."},
}


@pytest.mark.parametrize("name", FORMATS)
def test_every_format_is_detected_and_gives_the_same_chat(name: str) -> None:
    read = as_detected(jsonl(FORMATS[name], FORMATS[name]))
    assert read.texts == ["[red]What? | That."] * 2
    assert read.report.problems() == []
    assert with_parts(read.chats[0].messages) == [
        {"role": "user", "content": [IMAGE, TEXT]},
        {"role": "assistant", "content": [{"type": "text", "text": "That."}]},
    ]
    assert [(each.width, each.height) for each in read.chats[0].pictures] == [(16, 8)]


def test_the_examples_of_the_manual_are_read() -> None:
    write("photos/cat.jpg", png("red"))
    examples = re.findall(r"```(json|csv)\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    assert len(examples) == 6
    for ending, example in examples:
        [text] = as_detected(write(f"example.{ending}", example)).texts
        assert text.startswith("[red]What is this? | A ")


def test_each_picture_goes_to_its_own_place() -> None:
    inline = {"type": "image", "image": "green.png"}
    two_turns = [user([IMAGE, "or", inline]), ANSWER, user("And\n<image>"), ANSWER]
    history = {"history": [["<image>A", "B"]], "instruction": "<image>C", "output": "D"}
    indexed = [{"type": "image", "index": 1}, {"type": "image", "index": 0}]
    pictures = {"images": ["red.png", "blue.png"]}
    rows: list[dict[str, Any]] = [{"messages": two_turns}, history, chat(indexed)]
    assert Read(jsonl(*(row | pictures for row in rows))).texts == [
        "[red]or[green] | That. | And[blue] | That.",
        "[red]A | B | [blue]C | D",
        "[blue][red] | That.",
    ]


def test_rows_of_text_may_be_mixed_with_those_that_have_pictures() -> None:
    read = as_detected(jsonl(chat("Hi"), chat("Ho", images=[]), GOOD))
    assert read.texts == ["Hi | That.", "Ho | That.", "[red]What? | That."]


def test_answers_in_a_prompt_stay_context_and_a_pair_gives_its_chosen_side() -> None:
    prompt = [user([IMAGE, TEXT]), ANSWER, user("Sure?")]
    read = Read(jsonl({"prompt": prompt, "chosen": "Yes.", "rejected": "No!", "image": "red.png"}))
    assert read.texts == ["[red]What? | That. | Sure? | Yes."]
    assert read.chats[0].context_turns == {1}
    assert read.chats[0].rejected


def test_a_size_beside_the_picture_does_not_spoil_its_row() -> None:
    read = Read(jsonl(GOOD | {"image_width": 40}))
    assert read.texts == ["[red]What? | That."]
    assert read.report.role_line() == "input: images; chat: messages; left out: image_width"


def test_absolute_paths_and_file_urls_are_read() -> None:
    path = Path(write("my photo.png", png("blue"))).absolute()
    read = Read(jsonl(chat("A", image=str(path)), chat("B", image=path.as_uri())))
    assert read.texts == ["[blue]A | That.", "[blue]B | That."]


@pytest.mark.parametrize(
    ("on_disk", "written"),
    [
        ("Photos/IMG_2.JPG", "photos\\img_2.jpg"),
        ("Ma\N{COMBINING DIAERESIS}use.png", "Mäuse.png"),
        ("images/Mäuse.png", "MA\N{COMBINING DIAERESIS}USE.PNG"),
    ],
)
def test_a_path_is_found_as_windows_and_macos_would_find_it(on_disk: str, written: str) -> None:
    write(on_disk, png("blue"))
    assert Read(jsonl(chat("A", image=written))).texts == ["[blue]A | That."]


def test_of_names_that_differ_only_in_case_none_is_guessed() -> None:
    write("RED.png", png("blue"))
    read = Read(jsonl(*(chat("A", image=name) for name in ("red.png", "RED.png", "Red.png"))))
    assert read.texts == ["[red]A | That.", "[blue]A | That."]


URL = "https://example.invalid/a.png"
BAD_ROWS = [
    (chat("A", image="gone.png"), "is missing", " (gone.png)"),
    (chat("A", image="images"), "is missing", " (images)"),
    (chat("A", image="C:/red.png"), "on a drive of Windows", " (C:/red.png)"),
    (chat("A", image={"bytes": "<html>404</html>", "path": "a"}), "not an image", " (a)"),
    (chat("A", image="cut.png"), "damaged or truncated", " (cut.png)"),
    (chat("A", image="rows.jsonl"), "not an image", " (rows.jsonl)"),
    (chat("A", images=[None]), "not given as a path", ""),
    (chat("A", image="data:image/png;base64,!!"), "not valid Base64", ""),
    (chat([{"type": "image_url", "image_url": {"url": URL}}]), "never fetched", f" ({URL})"),
    (chat("<image><image>", image="red.png"), "exactly one", " (placeholders: 2, pictures: 1)"),
    (chat([IMAGE], images=["red.png"] * 2), "exactly one", " (placeholders: 1, pictures: 2)"),
    (chat("<image>"), "data.image_column", " (placeholders: 1, pictures: 0)"),
    (chat([{"type": "image", "index": 1}], image="red.png"), "indexes", ""),
    (chat("<video>", videos=["a.mp4"]), "other than <image>", " (<video>)"),
    (chat([{"type": "audio"}]), 'part of type "audio"', ""),
    (chat("A", images=["red.png"] * 65), "more than 64 pictures", ""),
    (chat(PICTURE_MARK), "reserved characters", ""),
    ({"prompt": "A", "completion": "<image>", "image": "red.png"}, "only the user's", ""),
    ({"text": "A", "image": "red.png"}, "data.completion_column", ""),
]


@pytest.mark.parametrize(("row", "cause", "subject"), BAD_ROWS)
def test_a_row_that_cannot_be_used_is_named(row: Any, cause: str, subject: str) -> None:
    read = Read(jsonl(GOOD, row, GOOD))
    assert len(read.chats) == 2
    [(found, note)] = read.report.skipped.items()
    assert cause in found
    assert note.places == [f"data/rows.jsonl, line 2{subject}"]
    [warning] = dropped_data_warnings(read.report, len(read.chats), None)
    assert warning.startswith("about 33% of the data is skipped")


def test_a_file_whose_pictures_are_mostly_missing_is_refused() -> None:
    gone = chat("A", image="gone.png")
    with pytest.raises(UserError, match=r"2 of the 3 rows.*line 2 \(gone.png\): .* is missing"):
        Read(jsonl(GOOD, gone, gone))


def test_a_path_is_not_followed_from_an_archive() -> None:
    with zipfile.ZipFile("data/all.zip", "w") as archive:
        archive.write(jsonl(GOOD), "rows.jsonl")
    with pytest.raises(UserError, match="unpack or download the data first"):
        Read("data/all.zip")


def test_the_pictures_in_a_data_folder_are_not_reported_as_unused_files() -> None:
    jsonl(GOOD)
    read = as_detected("data")
    assert read.texts == ["[red]What? | That."]
    assert read.report.problems() == []


def test_a_folder_of_nothing_but_pictures_is_left_to_the_task_vision() -> None:
    assert find_pictures(DataSurvey(spec("data"), Path())) is None
    with pytest.raises(UserError, match='task = "vision"'):
        Read("data")


def test_a_reader_of_text_still_skips_rows_with_pictures() -> None:
    report = DataReport()
    path = jsonl(chat("A"), chat("B"), GOOD, FORMATS["openai"])
    assert len(list(read_records(spec(path), Path(), report))) == 2
    assert len(report.skipped) == 2


def arrow_file(ending: str, rows: list[Any], features: dict[str, Any] | None = None) -> str:
    """Writes a table, with the description of its columns that `datasets` would store."""
    table = pyarrow.Table.from_pylist(rows)
    if features:
        info = json.dumps({"info": {"features": features}})
        table = table.replace_schema_metadata({"huggingface": info})
    path = f"data/table.{ending}"
    if ending == "parquet":
        parquet.write_table(table, path)
    else:
        with ipc.new_stream(path, table.schema) as writer:
            writer.write_table(table)
    return path


@pytest.mark.parametrize("ending", ["parquet", "arrow"])
def test_embedded_pictures_are_learnt_with_the_names_of_their_classes(ending: str) -> None:
    rows = [
        {"img": {"bytes": png("red"), "path": "blue.png"}, "label": 1},
        {"img": {"bytes": None, "path": "green.png"}, "label": 0},
        {"img": {"bytes": png("red")[:50], "path": "7.png"}, "label": 0},
    ]
    features = {"img": {"_type": "Image"}, "label": {"_type": "ClassLabel", "names": ["a", "b"]}}
    read = as_detected(arrow_file(ending, rows, features))
    assert read.texts == [f"[red]{LABEL_QUESTION} | b", f"[green]{LABEL_QUESTION} | a"]
    [note] = read.report.skipped.values()
    assert note.places == [f"data/table.{ending}, row 3 (7.png)"]


def test_chats_in_parquet_have_their_embedded_pictures() -> None:
    parts = [{"type": "image", "index": 0}, TEXT]
    messages = [user(parts), {"role": "assistant", "content": [{"type": "text", "text": "That."}]}]
    rows = [{"messages": messages, "images": [{"bytes": png("blue"), "path": None}]}]
    features = {"images": {"_type": "List", "feature": {"_type": "Image"}}}
    assert as_detected(arrow_file("parquet", rows, features)).texts == ["[blue]What? | That."]


def test_a_plain_binary_column_holds_pictures_too() -> None:
    path = arrow_file("parquet", [{"jpg": png("blue"), "caption": "Sky."}])
    assert as_detected(path).texts == [f"[blue]{DEFAULT_QUESTION} | Sky."]


def test_a_sheet_of_paths_and_captions_is_read() -> None:
    workbook = Workbook()
    workbook.worksheets[0].append(["Photo", "Caption"])
    workbook.worksheets[0].append(["red.png", "A rose."])
    workbook.save("data/captions.xlsx")
    assert as_detected("data/captions.xlsx").texts == [f"[red]{DEFAULT_QUESTION} | A rose."]


def test_a_table_is_asked_the_owner_s_question_and_needs_a_picture_in_each_row() -> None:
    lines = ["file,label", "red.png,0", ",1", "\"['red.png', 'blue.png']\",1"]
    path = write("labels.csv", "\n".join(lines))
    read = Read(path, "Which?", image_column="file", completion_column="label")
    assert read.texts == ["[red]Which? | 0", "[red][blue]Which? | 1"]
    assert read.report.problems() == [f"skipped: column file is missing or empty: {path}, line 3"]


def test_the_picture_column_cannot_be_a_column_of_text_too() -> None:
    with pytest.raises(UserError, match="must name another column"):
        Read(jsonl(GOOD), image_column="images", completion_column="Images")


@pytest.mark.parametrize(
    ("header", "row", "named", "expected", "is_clear"),
    [
        ("file_name,text", "a.jpg,A cat.", {}, ("file_name", None, "text"), True),
        ("id,pic,width,caption", "1,a.jpg,640,A cat.", {}, ("pic", None, "caption"), True),
        ("image,prompt", "a.jpg,A cat.", {}, ("image", None, "prompt"), True),
        ("Bild,Frage,Antwort", "a.jpg,Was?,Ein Hund.", {}, ("bild", "frage", "antwort"), True),
        ("url,image,label", f"{URL},a.jpg,cat", {}, ("image", None, "label"), True),
        ("image,caption,label", "a.jpg,A cat.,cat", {}, ("image", None, "label"), False),
        ("image,title,label", "a.jpg,My pet,cat", {}, ("image", None, "label"), True),
        ("image,question,title", "a.jpg,Who?,Tom", {}, ("image", "question", "title"), False),
        (
            "image,question,answer,why",
            "a.jpg,Who?,Tom,So.",
            {},
            ("image", "question", "answer"),
            True,
        ),
        ("image,mask,label", "a.jpg,b.png,cat", {}, ("image", None, "label"), False),
        ("thumbnail,text", f"{URL},Buy it.", {}, ("thumbnail", None, "text"), False),
        ("a.jpg,A cat.", "b.jpg,A dog.", {}, ("1", None, "2"), True),
        ("image,id", "a.jpg,1", {}, ("image", None, None), False),
        (
            "p,caption,label",
            "a.jpg,A b.,c",
            {"completion_column": "label"},
            ("p", None, "label"),
            True,
        ),
    ],
)
def test_the_columns_of_a_table_are_guessed(
    header: str, row: str, named: dict[str, Any], expected: tuple[str | None, ...], is_clear: bool
) -> None:
    choice = find_pictures(
        DataSurvey(spec(write("table.csv", f"{header}\n{row}\n")), Path()), named
    )
    assert choice is not None
    keys = ("image_column", "prompt_column", "completion_column")
    assert tuple(choice.keys.get(key) for key in keys) == expected
    assert choice.is_clear == is_clear


@pytest.mark.parametrize(
    "row",
    [
        chat("Hi"),
        chat("Hi", images=[]),
        chat("Hi", image=False),
        chat("What does <image> mean in SVG?"),
        chat("Open cat.png"),
        {"question": "Which file?", "answer": "Open the file cat.png"},
        {"text": "[1] is a note", "label": "a"},
        "plain text",
    ],
)
def test_data_of_text_has_no_pictures(row: Any) -> None:
    other = {"question": "Why?", "answer": "So."}
    assert find_pictures(DataSurvey(spec(jsonl(row, row, other, other)), Path())) is None
