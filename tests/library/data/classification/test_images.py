"""Photos as people have them become shards, and what is left out is named."""

import io
import json
import struct
import unicodedata
import zlib
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from image_builders import CLASSES, photo, write_photos
from PIL import ExifTags, Image

from p2pdiloco.data.classification import shards as image_shards
from p2pdiloco.data.classification.decoding import decode_image
from p2pdiloco.data.classification.folders import look_like_images
from p2pdiloco.data.classification.reader import open_images, prepare_images
from p2pdiloco.data.classification.shards import (
    Classes,
    ImageShard,
    ImageStream,
    write_image_shards,
)
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.records import DataReport, Pixels
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.files.splits import EVALUATION_SPLITS
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.files import HELD_OUT_SHARD


def encoded(image: Image.Image, kind: str = "PNG", **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def small(image: Image.Image) -> Pixels:
    return np.asarray(image.resize((6, 4)))


class Written:
    """The shards of the data that these keys name, relative to `root`."""

    def __init__(self, root: Path, *paths: str, **keys: Any) -> None:
        data = DataSpec(source="files" if paths else "datasets", paths=paths, **keys)
        self.folder, self.report = root / ".shards", DataReport()
        source = open_images(data, root, self.report, data.classes)
        classes = Classes(data.classes or source.classes, bool(data.classes))
        images = prepare_images(source, small, self.report)
        self.summary = write_image_shards(images, classes, (4, 6), self.folder, self.report)
        self.counts = self.summary.counts
        self.held_out = ImageShard(self.folder / HELD_OUT_SHARD)
        self.training = [ImageShard(path) for path in sorted(self.folder.glob("train-*"))]
        self.notes = "\n".join(self.report.lines())

    def held_out_counts(self) -> dict[str, int]:
        return Counter(list(self.counts)[example.label] for example in self.held_out)


def test_a_photo_is_turned_as_its_exif_says() -> None:
    upright, exif = photo(0, 0), Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    stored = encoded(upright.transpose(Image.Transpose.ROTATE_90), exif=exif)
    assert np.array_equal(decode_image(stored).image, upright)


@pytest.mark.parametrize(
    ("mode", "colour", "kind", "expected"),
    [
        ("L", 90, "JPEG", (90, 90, 90)),
        ("1", 1, "BMP", (255, 255, 255)),
        ("I;16", 0x8080, "PNG", (128, 128, 128)),
        ("F", 0.2, "TIFF", (51, 51, 51)),
        ("P", (10, 20, 30), "GIF", (10, 20, 30)),
        ("CMYK", (0, 255, 255, 0), "TIFF", (255, 0, 0)),
        ("RGBA", (0, 0, 0, 0), "PNG", (255, 255, 255)),
        ("RGBA", (1, 2, 3, 255), "PNG", (1, 2, 3)),
        ("LA", (0, 51), "PNG", (204, 204, 204)),
    ],
)
def test_every_mode_becomes_the_colour_that_it_shows(
    mode: str, colour: Any, kind: str, expected: tuple[int, int, int]
) -> None:
    content = encoded(Image.new(mode, (8, 8), colour), kind)
    decoded = decode_image(content)
    assert decoded.image.getpixel((3, 3)) == expected
    as_pipeline_reads_it = Image.open(io.BytesIO(content)).convert("RGB").getpixel((3, 3))
    assert (decoded.caveat is None) == (as_pipeline_reads_it == expected)


def test_the_transparent_colour_of_a_palette_becomes_white() -> None:
    content = encoded(Image.new("P", (8, 8), (10, 20, 30)), transparency=0)
    assert decode_image(content).image.getpixel((0, 0)) == (255, 255, 255)


def png_that_claims(side: int) -> bytes:
    valid, header = encoded(photo(0, 0)), b"IHDR" + struct.pack(">II5B", side, side, 8, 2, 0, 0, 0)
    return valid[:12] + header + struct.pack(">I", zlib.crc32(header)) + valid[33:]


UNUSABLE = {
    "half.jpg": (encoded(photo(0, 0, (64, 64)), "JPEG")[:900], "damaged or truncated"),
    "half.png": (encoded(photo(0, 0))[:600], "damaged or truncated"),
    "page.jpg": (b"<html>404</html>", "damaged or truncated"),
    "none.png": (b"", "an empty file"),
    "notes.txt": (b"Pictures of cats", "not an image"),
    "IMG_1.HEIC": (b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", "a HEIC photo.*convert it to JPEG"),
    "large.png": (png_that_claims(10_000), "more than 89,478,485 pixels"),
    "bomb.png": (png_that_claims(100_000), "more than 89,478,485 pixels"),
    "strip.png": (encoded(Image.new("L", (1, 500))), "100 times as long"),
}


@pytest.mark.parametrize("name", UNUSABLE)
def test_an_unusable_file_has_a_cause(name: str) -> None:
    content, cause = UNUSABLE[name]
    with pytest.raises(RowError, match=cause):
        decode_image(content, name)


def test_an_untidy_folder_is_read_and_what_is_skipped_is_named(tmp_path: Path) -> None:
    root = write_photos(
        tmp_path / "photos" / "unzipped", ["cat", unicodedata.normalize("NFD", "Bär")]
    )
    write_photos(tmp_path / "photos" / "__MACOSX")
    write_photos(root / "cat", ["2024"], 1, first=50)
    (root / "cat" / "A.JPG").write_bytes(encoded(photo(0, 1), "JPEG"))
    (root / "cat" / "really-jpeg.png").write_bytes(encoded(photo(0, 2), "JPEG"))
    (root / "cat" / "._A.JPG").write_bytes(b"\0\5\x16\7")
    (root / "cat" / "half.jpg").write_bytes(UNUSABLE["half.jpg"][0])
    (root / "cat" / "loop").symlink_to(root)
    (root / "cat" / "gone.png").symlink_to(tmp_path / "nothing")
    (root / "dog").symlink_to(write_photos(tmp_path / "elsewhere", ["x"], first=70) / "x")
    (root / "empty").mkdir()
    (root / "README").write_text("Pets")
    written = Written(tmp_path, "photos")
    assert written.counts == {"Bär": 9, "cat": 12, "dog": 9}
    assert written.held_out_counts() == {"Bär": 1, "cat": 1, "dog": 1}
    for kind, names in {
        "skipped": ("half.jpg", "gone.png", ": empty", "README"),
        "left out": ("._A.JPG", "__MACOSX", "loop"),
    }.items():
        lines = "\n".join(line for line in written.report.lines() if line.startswith(kind))
        assert all(name in lines for name in names)
    assert look_like_images(["photos"], tmp_path)


@pytest.mark.parametrize("paths", [["photos"], ["photos/*"]])
def test_val_is_held_out_and_a_class_that_it_lacks_gives_up_some(
    tmp_path: Path, paths: list[str]
) -> None:
    write_photos(tmp_path / "photos" / "Train")
    write_photos(tmp_path / "photos" / "val", ["blue", "green", "other"], 3, first=10)
    write_photos(tmp_path / "photos" / "test", count=5, first=20)
    written = Written(tmp_path, *paths)
    assert written.counts == {"blue": 10, "green": 10, "red": 9}
    assert written.held_out_counts() == {"blue": 3, "green": 3, "red": 1}
    assert "not needed, since the folder val is held out" in written.notes
    assert "a class without an image to train on: other" in written.notes


@pytest.mark.parametrize(
    ("training", "held_out"),
    [
        ("training_set", "test_set"),
        ("seg_train/seg_train", "seg_test/seg_test"),
        ("Train Images", "Validation Images"),
        ("trainset", "valset"),
        ("TrainData", "test1"),
        ("train/train", "test/test"),
        *(("train", split) for split in EVALUATION_SPLITS),
    ],
)
def test_splits_are_recognized_by_a_word_of_their_name(
    tmp_path: Path, training: str, held_out: str
) -> None:
    write_photos(tmp_path / "photos" / training, count=3)
    write_photos(tmp_path / "photos" / held_out, count=2, first=10)
    write_photos(tmp_path / "photos" / "seg_pred", ["seg_pred"], 1, first=20)
    written = Written(tmp_path, "photos")
    assert written.counts == dict.fromkeys(CLASSES, 3)
    assert written.held_out_counts() == dict.fromkeys(CLASSES, 2)
    assert "seg_pred" in written.notes and not written.report.warnings


@pytest.mark.parametrize(
    ("folders", "why"),
    [
        (["lernen/cat", "lernen/dog", "prüfen/cat", "prüfen/dog"], "also occur outside it"),
        (["cat/train", "cat/test", "dog/train", "dog/test"], "also occur outside it"),
        (["cat", "dog", "copy/cat", "copy/dog"], "also occur outside it"),
        (["all/all/train/cat", "all/all/valid/cat", "more"], "holds a folder that is named like"),
        (["train_images", "test_images", "masks"], "it is named like a split"),
        (["car", "test", "train"], "it is named like a split"),
    ],
)
def test_classes_that_may_be_splits_are_refused_until_they_are_confirmed(
    tmp_path: Path, folders: list[str], why: str
) -> None:
    write_photos(tmp_path / "photos", folders, 2)
    with pytest.raises(UserError, match=f"{why}.*data.classes"):
        Written(tmp_path, "photos")
    classes = sorted({folder.partition("/")[0] for folder in folders})
    assert list(Written(tmp_path, "photos", classes=tuple(classes)).counts) == classes


@pytest.mark.parametrize(
    ("folders", "note"),
    [
        ([f"{s}/{c}" for s in ("train_a", "train_b") for c in "xy"], "are joined"),
        ([f"{s}/{c}" for s in ("train", "train_masks", "val") for c in "xy"], "beside those"),
        (["car", "train", "bullet train"], ""),
        (["n01/images", "n02/images"], ""),
        (["latest", "constraint", "oval"], ""),
    ],
)
def test_other_folders_raise_no_doubt(tmp_path: Path, folders: list[str], note: str) -> None:
    write_photos(tmp_path / "photos", folders, 2)
    written = Written(tmp_path, "photos")
    assert note in written.notes and (note or not written.report.warnings)


@pytest.mark.parametrize(
    ("classes", "count", "path", "cause"),
    [
        (["cat"], 4, "photos", "only the class cat has images"),
        (["cat", "dog"], 4, "photos/cat", "only the class cat has images"),
        (["cat", "dog"], 0, "photos", "no class has images"),
        (["cat", "dog"], 1, "photos", "a class needs two images"),
        (["train", "test"], 4, "photos", "train has no class folders"),
        (["train_images", "test_images"], 4, "photos", "train_images has no class folders"),
        (["cat", "dog"], 4, "photos/cat/0.png", "is not a folder"),
        (["cat", "dog"], 4, "fotos", "no such file or folder"),
    ],
)
def test_data_without_classes_to_tell_apart_is_refused(
    tmp_path: Path, classes: list[str], count: int, path: str, cause: str
) -> None:
    write_photos(tmp_path / "photos", classes, count)
    with pytest.raises(UserError, match=cause):
        Written(tmp_path, path)


def test_fixed_classes_keep_their_places_and_no_other_is_accepted(tmp_path: Path) -> None:
    write_photos(tmp_path / "photos", ["red"])
    written = Written(tmp_path, "photos", classes=CLASSES)
    assert {example.label for example in written.training[0]} == {2}
    write_photos(tmp_path / "photos", ["pink"])
    with pytest.raises(UserError, match="no class 'pink'; expected one of blue, green, red"):
        Written(tmp_path, "photos", classes=CLASSES)


def test_every_shard_has_every_class_and_no_copy_of_a_held_out_image(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(image_shards, "SHARD_BYTES", 4000)
    monkeypatch.setattr("p2pdiloco.data.sharding.spool.BLOCK_BYTES", 1000)
    write_photos(tmp_path / "photos", count=30)
    for path in list(tmp_path.glob("photos/*/*")):
        path.with_stem(f"{path.stem} copy").write_bytes(path.read_bytes())
    written = Written(tmp_path, "photos")
    assert len(written.training) > 4
    assert all({each.label for each in shard} == {0, 1, 2} for shard in written.training)
    assert {each.label for each in written.held_out[:3]} == {0, 1, 2}
    stream = ImageStream(written.folder, len(written.training), 0, "a")
    trained = {each.pixels.tobytes() for each in stream.next_batch(written.summary.num_images)}
    held_out = {each.pixels.tobytes() for each in written.held_out}
    assert (len(held_out), len(trained), trained & held_out) == (18, 72, set())


def test_a_damaged_shard_and_one_of_another_kind_are_refused(tmp_path: Path) -> None:
    write_photos(tmp_path / "photos")
    path = Written(tmp_path, "photos").folder / HELD_OUT_SHARD
    with pytest.raises(StoreError, match="is damaged"):
        Shard(path)
    ImageShard.write(tmp_path / "other", (4, 6), [bytes(4) + encoded(photo(0, 0))])
    with pytest.raises(StoreError, match="another size"):
        ImageShard(tmp_path / "other")[0]


@pytest.fixture
def tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    import datasets

    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    features = {"img": datasets.Image(), "fine": datasets.ClassLabel(names=["zebra", "ant"])}

    def split(seeds: range) -> Any:
        images = [{"bytes": encoded(photo(0, seed)), "path": None} for seed in seeds]
        columns = {"img": images, "fine": [-1, *(seed % 2 for seed in seeds[1:])]}
        return datasets.Dataset.from_dict(columns, datasets.Features(features))

    both = datasets.DatasetDict(train=split(range(21)), test=split(range(30, 35)))
    both.save_to_disk(tmp_path / "saved")
    for name, rows in both.items():
        rows.to_parquet(tmp_path / "clone" / "data" / f"{name}-00000-of-00001.parquet")
    return tmp_path


@pytest.mark.parametrize("name", ["saved", "clone"])
def test_a_dataset_keeps_its_classes_and_its_test_split(tables: Path, name: str) -> None:
    written = Written(tables, dataset=name)
    assert list(written.counts.items()) == [("zebra", 10), ("ant", 10)]
    assert written.held_out_counts() == {"zebra": 2, "ant": 2}
    assert written.report.skipped["a row without a class"].count == 2
    with pytest.raises(
        UserError, match=r"no column 'x'; set data.label_column to one of img, fine"
    ):
        Written(tables, dataset=name, label_column="x")


@pytest.mark.usefixtures("tables")
def test_a_plain_parquet_file_of_bytes_and_numbers_is_read(tmp_path: Path) -> None:
    import pyarrow.parquet

    images = [b"broken", *(encoded(photo(0, seed)) for seed in range(8))]
    table = pyarrow.table({"jpg": images, "label": [10, *[10, 9] * 4]})
    pyarrow.parquet.write_table(table, tmp_path / "rows.parquet")
    written = Written(tmp_path, "rows.parquet")
    assert list(written.counts.items()) == [("9", 3), ("10", 3)]
    assert "row 1" in written.report.skipped["not an image"].places[0]


@pytest.mark.usefixtures("tables")
def test_flags_and_marks_in_a_table_of_images_are_never_ignored(tmp_path: Path) -> None:
    import pyarrow.parquet

    columns: dict[str, list[Any]] = {
        "jpg": [encoded(photo(0, seed)) for seed in range(8)],
        "label": ["a", "b"] * 4,
        "is_valid": [False] * 6 + [True] * 2,
        "weight": [0] + [1] * 7,
        "camera": ["mine"] * 8,
    }
    pyarrow.parquet.write_table(pyarrow.table(columns), tmp_path / "rows.parquet")
    with pytest.raises(UserError, match=r"data\.split_column=is_valid"):
        Written(tmp_path, "rows.parquet")
    written = Written(tmp_path, "rows.parquet", split_column="is_valid")
    assert (written.counts, written.held_out_counts()) == ({"a": 2, "b": 3}, {"a": 1, "b": 1})
    assert written.report.left_out_line() == "camera"


@pytest.mark.usefixtures("tables")
def test_a_table_beside_the_images_may_name_their_classes(tmp_path: Path) -> None:
    folder = write_photos(tmp_path, ["flat"], 6) / "flat"
    rows = [{"file_name": f"{n}.png", "label": "odd" if n % 2 else "even"} for n in range(6)]
    splits = ["train"] * 4 + ["Val", "test"]
    rows = [{**row, "Split": split} for row, split in zip(rows, splits, strict=True)]
    (folder / "metadata.jsonl").write_text("\n".join(map(json.dumps, rows)))
    written = Written(tmp_path, "flat")
    assert written.counts == {"even": 2, "odd": 1}  # No row holds out the class odd.
    assert "other split: test" in written.notes
