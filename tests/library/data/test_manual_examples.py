"""Every example of data in the manual is read as the manual says, and every format has one."""

import bz2
import csv
import gc
import gzip
import io
import json
import lzma
import re
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

import openpyxl
import pyarrow
import pytest
import zstandard
from PIL import Image
from pyarrow import feather, parquet
from token_builders import CALLS, each, small_tokenizer

from p2pdiloco.data.classification.reader import open_images
from p2pdiloco.data.prompts import read_prompts
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.task import task_traits
from p2pdiloco.spec.toml import parse_spec

DOCS = Path(__file__).parents[3] / "docs"
RULES = (DOCS / "reference/data.md").read_text("utf-8")
GALLERY = (DOCS / "reference/data-examples.md").read_text("utf-8")

TOOLS = "{% for tool in tools or [] %}tools: {{ tool.function.name }}\n{% endfor %}"
THOUGHT = "{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}"
TURNS = each("{{ m.role }}: " + THOUGHT + "{{ m.content }}" + CALLS + "</s>\n")
TOKENIZER = small_tokenizer(TOOLS + TURNS + "{% if add_generation_prompt %}assistant: {% endif %}")
"""Writes a chat in the manual's notation."""


@dataclass(frozen=True)
class Shown:
    """An example, and what the manual says about it."""

    title: str
    ending: str
    content: str
    keys: str
    is_pair: bool
    transcript: str


def sections(text: str, level: str) -> dict[str, str]:
    """Returns the text under each heading of a level. The text above the first has no title."""
    parts = ["", *re.split(rf"^{level} (.+)\n", text, flags=re.MULTILINE)]
    titles = parts[::2]
    assert len(set(titles)) == len(titles)
    return dict(zip(titles, parts[1::2], strict=True))


def blocks(text: str) -> list[tuple[str, str]]:
    """Returns the language and the content of each block of code."""
    return re.findall(r"^```(\w*)\n(.*?)^```", text, flags=re.MULTILINE | re.DOTALL)


def first_cells(text: str) -> list[str]:
    """Returns the first column of the first table, without its header."""
    table = re.findall(r"(?:^\|.*\n)+", text, flags=re.MULTILINE)[0]
    return [line.split("|")[1].strip() for line in table.splitlines()[2:]]


def gallery() -> Iterator[Shown]:
    for heading, section in sections(GALLERY, "##").items():
        if heading in ("", "Images"):
            continue
        formats = sections(section, "###")
        [(_, transcript)] = blocks(formats.pop(""))
        for title, text in formats.items():
            found = blocks(text)
            keys = dict(found).get("toml", "[data]")
            examples = [block for block in found if block[0] != "toml"]
            assert examples, f"{title} has no example"
            for ending, content in examples:
                yield Shown(title, ending, content, keys, "pairs" in heading, transcript.strip())


def transcript_of(path: Path, *, is_pair: bool = False, keys: str = "[data]") -> str:
    """Returns what the model sees of a file, which must be read without a remark."""
    where = f'paths = ["{path.name}"]\nsequence_length = 512'
    data = parse_spec(f'name = "a"\n{keys}\n{where}', "run.toml").data
    report = DataReport()
    wanted = "dpo" if is_pair else None
    task, examples = Preparation(data, wanted, TOKENIZER, path.parent, report).examples()
    texts = []
    for example in examples:
        for sequence in example.sequences(task_traits(task).num_sequences):
            text = ""
            for is_target, run in groupby(range(len(sequence.tokens)), sequence.is_target.item):
                part = TOKENIZER.decode(sequence.tokens[list(run)], skip_special_tokens=True)
                text += f"[{str(part).rstrip()}]" if is_target else str(part)
            texts.append(text.strip())
    assert report.problems() == []
    return "\n\n".join(texts)


EXAMPLES = list(gallery())
TABLE = next(shown for shown in EXAMPLES if shown.title == "Question and answer")
CELLS = list(csv.reader(io.StringIO(TABLE.content)))
ROWS = list(csv.DictReader(io.StringIO(TABLE.content)))


@pytest.mark.parametrize("shown", EXAMPLES, ids=lambda shown: shown.title)
def test_an_example_teaches_what_its_section_shows(tmp_path: Path, shown: Shown) -> None:
    files = {f"a.{shown.ending}": shown.content}
    if shown.content.startswith("{"):
        row = json.loads(shown.content)
        files |= {"a.jsonl": f"{json.dumps(row)}\n", "list.json": json.dumps([row])}
    for name, content in files.items():
        path = tmp_path / name
        path.write_text(content, "utf-8")
        assert transcript_of(path, is_pair=shown.is_pair, keys=shown.keys) == shown.transcript


def test_every_shape_of_rows_links_to_its_example() -> None:
    rows = sections(RULES, "##")["Rows"]
    cells = [*first_cells(rows), *first_cells(sections(rows, "###")["Preference pairs"])]
    unlinked = (re.sub(r"\[.+?\]\(data-examples\.md#[\w-]+\)", "", cell) for cell in cells)
    assert [rest for rest in unlinked if rest.strip(", ")] == []


def write_workbook(path: Path) -> None:
    workbook = openpyxl.Workbook()
    for row in CELLS:
        workbook.worksheets[0].append(row)
    workbook.save(path)


def write_archive(path: Path) -> None:
    (path.parent / "inner.csv").write_text(TABLE.content)
    shutil.make_archive(str(path.with_suffix("")), path.suffix[1:], path.parent, "inner.csv")


def compressed(compress: Callable[[bytes], bytes]) -> Callable[[Path], object]:
    return lambda path: path.write_bytes(compress(TABLE.content.encode()))


WRITERS: dict[str, tuple[str, Callable[[Path], object]]] = {
    "JSON Lines": ("jsonl", lambda path: path.write_text(json.dumps(ROWS[0]) + "\n")),
    "JSON": ("json", lambda path: path.write_text(json.dumps({"data": ROWS}))),
    "CSV": ("csv", lambda path: path.write_text(TABLE.content)),
    "TSV": ("tsv", lambda path: path.write_text("\n".join(map("\t".join, CELLS)))),
    "A table in a text file": ("txt", lambda path: path.write_text(TABLE.content)),
    "Excel": ("xlsx", write_workbook),
    "Parquet": ("parquet", lambda path: parquet.write_table(pyarrow.Table.from_pylist(ROWS), path)),
    "Arrow": ("arrow", lambda path: feather.write_feather(pyarrow.Table.from_pylist(ROWS), path)),
    "gzip": ("csv.gz", compressed(gzip.compress)),
    "bzip2": ("csv.bz2", compressed(bz2.compress)),
    "xz": ("csv.xz", compressed(lzma.compress)),
    "zstd": ("csv.zst", compressed(zstandard.compress)),
    "zip": ("zip", write_archive),
    "tar": ("tar", write_archive),
}
DOCUMENTS = {"Text": "txt", "Markdown": "md", "source code": "py"}
FILE_FORMATS = [
    name.partition(" (")[0]
    for cell in first_cells(sections(RULES, "##")["Formats"])
    for name in cell.split(", ")
]


@pytest.mark.parametrize("name", FILE_FORMATS)
def test_the_example_is_read_from_every_file_format(tmp_path: Path, name: str) -> None:
    if name in DOCUMENTS:
        text = next(shown for shown in EXAMPLES if shown.title == "A column of text")
        path = tmp_path / f"a.{DOCUMENTS[name]}"
        path.write_text(json.loads(text.content)["text"])
        assert transcript_of(path) == text.transcript
    else:
        ending, write = WRITERS[name]
        write(tmp_path / f"a.{ending}")
        assert transcript_of(tmp_path / f"a.{ending}") == TABLE.transcript


def examples_in(page: str) -> list[tuple[str, str]]:
    found = blocks((DOCS / page).read_text("utf-8"))
    return [block for block in found if block[0] in ("json", "jsonl", "csv", "tsv")]


def test_the_rules_leave_their_examples_to_the_page_that_is_tested() -> None:
    assert examples_in("reference/data.md") == examples_in("how-to/vision.md") == []


def test_the_example_in_the_guide_to_data_is_read(tmp_path: Path) -> None:
    [(_, content)] = examples_in("how-to/prepare-data.md")
    path = tmp_path / "chats.jsonl"
    path.write_text(content, "utf-8")
    assert transcript_of(path) == "user: Where is my card?\nassistant: [It is on its way.]"


@pytest.mark.parametrize(("ending", "content"), examples_in("how-to/dpo.md"))
def test_an_example_in_the_guide_to_dpo_is_read(tmp_path: Path, ending: str, content: str) -> None:
    path = tmp_path / f"a.{ending}"
    path.write_text(content, "utf-8")
    row = json.loads(content)
    sides = (f"user: {row['prompt']}\nassistant: [{row[side]}]" for side in ("chosen", "rejected"))
    assert transcript_of(path, is_pair=True) == "\n\n".join(sides)


@pytest.mark.parametrize(("ending", "content"), examples_in("how-to/rl.md"))
def test_an_example_in_the_guide_to_rl_is_read(tmp_path: Path, ending: str, content: str) -> None:
    (tmp_path / f"a.{ending}").write_text(content, "utf-8")
    report = DataReport()
    assert list(read_prompts(f"a.{ending}", DataSpec(), tmp_path, report)) == [json.loads(content)]
    assert report.problems() == []


IMAGE_LAYOUTS = sections(sections(GALLERY, "##")["Images"], "###")


@pytest.mark.filterwarnings("ignore:unclosed file.*metadata.csv:ResourceWarning")
@pytest.mark.parametrize("title", list(filter(None, IMAGE_LAYOUTS)))
def test_an_example_of_images_has_its_classes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, title: str
) -> None:
    found = dict(blocks(IMAGE_LAYOUTS[title]))
    paths = [tmp_path / name for name in found["text"].split()]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".csv":
            monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
            path.write_text(found["csv"])
        else:
            Image.new("RGB", (8, 8)).save(path)
    source = open_images(DataSpec(source="files", paths=("photos",)), tmp_path, DataReport())
    photos = [path for path in paths if path.suffix == ".jpg"]
    labels = ["cat", "dog"] * (len(photos) // 2)
    expected = zip(labels, (path.parent.parent.name == "val" for path in photos), strict=True)
    assert sorted((image.label, image.is_held_out) for image in source.records) == sorted(expected)
    if "csv" in found:
        del source
        gc.collect()  # `datasets` leaves the table open, which must not fail a later test.
