"""Large data: its start can be taken, too much is refused unread, and preparing it resumes."""

import json
import random
import shutil
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import datasets
import pyarrow
import pytest
from huggingface_hub import HfFileSystem, constants
from local_hub import LocalHub, local_hub
from pyarrow import parquet

from p2pdiloco.data.records import DataReport
from p2pdiloco.data.sharding.held_out import ALL_TRAINED_FILE
from p2pdiloco.data.sharding.shards import Shard, write_shards
from p2pdiloco.data.tokenizing import examples, preparation
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

SEGMENTS, NAME = Path("segments"), "some/corpus"
TEMPLATE = "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}"
TEMPLATE += "{% if add_generation_prompt %}assistant: {% endif %}"


def words(seed: object, count: int) -> str:
    rng = random.Random(str(seed))
    return " ".join(f"w{rng.randrange(999)}é" for _ in range(count))


def rows(seed: int, *, are_chats: bool = False) -> bytes:
    texts = [words((seed, n), 30) for n in range(300)]
    lines = [json.dumps({"prompt": "?", "answer": t} if are_chats else {"text": t}) for t in texts]
    return "\n".join([*lines[:9], "no JSON", *lines[9:]]).encode()


@pytest.fixture(autouse=True)
def small_segments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(preparation, "SEGMENT_CHARACTERS", 25_000)
    monkeypatch.setattr(examples, "BATCH_CHARACTERS", 2_000)
    monkeypatch.setattr(examples, "CHUNK_CHARACTERS", 1_000)
    monkeypatch.setattr("p2pdiloco.data.sharding.row_formats.RUN_TOKENS", 1_000)
    Path("template.jinja").write_text(TEMPLATE)
    Path("data").mkdir()


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalHub]:
    """Has a dataset of four files in two folders. No other host is asked."""
    with local_hub() as running:
        template = running.url + "/{repo_id}/resolve/{revision}/{filename}"
        for module, name, value in [
            (constants, "ENDPOINT", running.url),
            (constants, "HUGGINGFACE_CO_URL_TEMPLATE", template),
            (constants, "HF_HUB_OFFLINE", False),
            (constants, "HF_HUB_DISABLE_TELEMETRY", True),
            (constants, "HF_HUB_CACHE", str(tmp_path / "cache")),
            (constants, "HF_TOKEN_PATH", str(tmp_path / "token")),
            (datasets.config, "HF_ENDPOINT", running.url),
            (datasets.config, "HF_HUB_OFFLINE", False),
            (datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache"),
            (datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False),
            (datasets.config, "USE_PARQUET_EXPORT", False),
        ]:
            monkeypatch.setattr(module, name, value)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        running.published[f"datasets/{NAME}"] = {f"{n // 2}/{n}.jsonl": rows(n) for n in range(4)}
        yield running
    HfFileSystem.clear_instance_cache()


def start(data: DataSpec, report: DataReport, progress: Any = None) -> tuple[Any, Any, Any]:
    tokenizer = load_tokenizer("bytes", Path("template.jinja"))
    prepared = Preparation(data, None, tokenizer, Path(), report, SEGMENTS)
    return tokenizer, *prepared.examples(progress)


def prepare(
    data: DataSpec, progress: Any = None, *, tidies: bool = True
) -> tuple[dict[str, bytes], list[str]]:
    """Returns the shards and the report."""
    shutil.rmtree(folder := Path("shards"), ignore_errors=True)
    tokenizer, task, made = start(data, report := DataReport(), progress)
    write_shards(made, task, tokenizer, data.sequence_length, folder, data.max_tokens)
    if tidies:
        shutil.rmtree(SEGMENTS, ignore_errors=True)
    return {path.name: path.read_bytes() for path in folder.iterdir()}, report.lines()


def interrupt(data: DataSpec, num_examples: int) -> None:
    assert len(list(islice(start(data, DataReport())[2], num_examples))) == num_examples


def num_tokens_written() -> int:
    pattern = "train-*" if Path("shards", ALL_TRAINED_FILE).exists() else "*"
    return sum(len(row.tokens) for path in Path("shards").glob(pattern) for row in Shard(path))


def files(kind: str, **keys: Any) -> DataSpec:
    for n in range(1 if kind == "one document" else 3):
        content = rows(n, are_chats=kind == "chats")
        Path(f"data/{n}").write_bytes(words(0, 27_000).encode() if "one" in kind else content)
    keys["skip_bad_rows"] = True  # Each file has a broken line near its start.
    return DataSpec(source="files", paths=("data",), sequence_length=256, **keys)


def on_hub(**keys: Any) -> DataSpec:
    return DataSpec(source="datasets", dataset=NAME, **keys)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["texts", "chats", "one document"])
def test_an_interrupted_preparation_gives_the_same_shards_and_report(kind: str) -> None:
    whole = prepare(data := files(kind))
    interrupt(data, 300)
    interrupt(data, 650)
    saved = {path: path.stat().st_ino for path in SEGMENTS.iterdir()}
    assert prepare(data, tidies=False) == whole
    assert len(saved) >= 4 and saved == {path: path.stat().st_ino for path in saved}


def test_chats_are_read_once_although_all_decide_the_defaults() -> None:
    data = files("chats")
    _, _, made = start(data, DataReport())
    shutil.rmtree("data")
    assert len(list(made)) == 900


def test_the_progress_only_grows_and_ends_at_the_total() -> None:
    calls: list[tuple[int, int]] = []
    prepare(files("chats"), lambda *call: calls.append(call))
    assert calls == sorted(calls) and calls[-1][0] == calls[-1][1]
    assert len({done for done, total in calls if done > total / 2}) > 20


def test_segments_do_not_change_the_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    whole = prepare(data := files("one document"))
    monkeypatch.setattr(preparation, "SEGMENT_CHARACTERS", 10**9)
    assert prepare(data) == whole


@pytest.mark.parametrize("share", [0, 0.5])
def test_a_damaged_segment_is_made_again(share: float) -> None:
    whole = prepare(data := files("texts"))
    interrupt(data, 650)
    content = bytearray((path := sorted(SEGMENTS.iterdir())[1]).read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content if share else b"")
    assert prepare(data) == whole


def test_segments_of_other_data_are_not_used() -> None:
    interrupt(data := files("texts"), 650)
    Path("data/0").write_bytes(rows(99))
    assert prepare(data) == prepare(data)


def test_a_folder_that_cannot_be_written_is_reported() -> None:
    whole = prepare(data := files("texts"))
    SEGMENTS.touch()
    shards, report = prepare(data)
    assert shards == whole[0] and "tokenized again after an interruption" in report[-1]


@pytest.mark.parametrize("kind", ["texts", "chats", "one document"])
def test_max_tokens_leaves_the_rest_unread(kind: str) -> None:
    data = files(kind, max_tokens=20_000)
    with Path("data/9").open("wb") as file:
        file.truncate(10**12)
    prepare(data)
    assert 20_000 - 257 < num_tokens_written() <= 20_000


def test_the_total_of_the_progress_follows_max_tokens() -> None:
    for n in range(40):
        Path(f"data/{n:02d}.txt").write_text(words(n, 1000))
    size, calls = sum(path.stat().st_size for path in Path("data").iterdir()), []
    data = DataSpec(source="files", paths=("data",), max_tokens=size // 2)
    prepare(data, lambda *call: calls.append(call))
    assert calls[-1] == pytest.approx((size / 2, size / 2), rel=0.1)


def test_bad_rows_count_in_the_part_that_is_trained_on() -> None:
    data = files("texts", max_tokens=5000).model_copy(update={"skip_bad_rows": False})
    with pytest.raises(UserError, match="line 10: the line is not valid JSON"):
        prepare(data)


def test_too_small_a_limit_is_named() -> None:
    with pytest.raises(UserError, match=r"raise data\.max_tokens"):
        prepare(files("texts", max_tokens=200))


def test_too_large_a_file_is_refused_unread() -> None:
    with Path("data/huge.txt").open("wb") as file:
        file.truncate(40 * 10**9)
    with pytest.raises(UserError, match=r"40\.0 GB hold about 40 billion.*data\.max_tokens"):
        start(DataSpec(source="files", paths=("data",)), DataReport())


@pytest.mark.loopback
@pytest.mark.parametrize("keys", [{}, {"split": "train[:1%]"}], ids=["whole", "slice"])
def test_too_large_a_dataset_is_refused_from_its_listing(hub: LocalHub, keys: Any) -> None:
    hub.claimed_bytes = 50 * 10**9
    with pytest.raises(UserError, match=r"200\.0 GB.*data\.max_tokens"):
        start(on_hub(**keys), DataReport())
    assert not hub.sent


@pytest.mark.loopback
def test_sizes_come_with_the_listing(hub: LocalHub) -> None:
    datasets.load_dataset_builder(NAME)
    num_listings, totals = hub.num_listings, set()
    hub.num_listings = 0
    HfFileSystem.clear_instance_cache()
    prepare(on_hub(), lambda _, total: totals.add(total))
    assert totals == {sum(hub.sent.values())}
    assert hub.num_listings == num_listings + 1  # That one looks for a split to hold out.


@pytest.mark.loopback
def test_only_the_start_of_a_parquet_dataset_is_downloaded(hub: LocalHub) -> None:
    texts = [random.Random(n).randbytes(2000).hex() for n in range(4000)]
    parquet.write_table(pyarrow.table({"text": texts}), "t", row_group_size=100, compression="none")
    content = Path("t").read_bytes()
    hub.published[f"datasets/{NAME}"] = {"a.parquet": content, "b.parquet": content}
    prepare(on_hub(max_tokens=50_000))
    assert 49_000 < num_tokens_written() <= 50_000
    assert hub.sent.keys() == {"a.parquet"} and hub.sent["a.parquet"] < 0.75 * len(content)


@pytest.mark.loopback
def test_a_lost_hub_is_waited_for_and_then_resumed_from(
    hub: LocalHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole, pauses = prepare(on_hub()), list[float]()
    monkeypatch.setattr(time, "sleep", pauses.append)
    cut_off = (206, {"Content-Length": "999"}, b"{")
    hub.failures["0/1.jsonl"] = [(429, {"Retry-After": "77"}, b""), cut_off]
    hub.failures["1/3.jsonl"] = [(503, {}, b"")] * 15
    with pytest.raises(UserError, match=r"3\.jsonl cannot be downloaded.*503.*resumes where"):
        prepare(on_hub())
    assert pauses[0] >= 77 and sum(pauses[2:]) >= 300
    hub.sent.clear()
    assert prepare(on_hub()) == whole
    assert "0/1.jsonl" not in hub.sent


@pytest.mark.loopback
def test_a_datasets_validation_split_is_held_out(hub: LocalHub) -> None:
    texts = {"train.jsonl": b'{"text": "learnt"}', "validation.jsonl": b'{"text": "spared"}'}
    hub.published[f"datasets/{NAME}"] = texts
    tokenizer = load_tokenizer("bytes")
    made = Preparation(on_hub(), "text", tokenizer, Path(), DataReport())
    task, examples = made.examples()
    assert made.validation
    both = [*examples, *made.validation.examples(task, tokenizer)]
    assert [tokenizer.decode(each.tokens) for each in both] == ["learnt", "spared"]
