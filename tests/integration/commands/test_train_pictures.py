"""`train` goes from a table of pictures to an export that `sample --image` asks."""

import re
from pathlib import Path

import pytest
from tiny_vlm import write_labelled_pictures, write_picture, write_vlm

from benchmarks.harness.daemons import PATIENCE_S, PagedDaemon, free_port
from p2pdiloco_daemon.cli.main import main

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


def test_a_model_learns_the_colours_of_pictures(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = write_vlm(tmp_path / "base")
    table = write_labelled_pictures(tmp_path / "colours", 210)
    what = ["--model", str(model), "--data", str(table), "--epochs", "0.75"]
    where = ["--listen", "127.0.0.1", "--port", str(free_port()), "--status-port", "0", "--no-upnp"]
    owner = PagedDaemon(tmp_path / "owner", ["train", str(tmp_path / "run.toml"), *what, *where])
    try:
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
    finally:
        owner.end()
    assert re.search(r"exact match: 0\.0% before.*100\.0% after", owner.words()), owner.words()
    assert "[picture] What is in this picture? (the data's answer: " in owner.words()

    export = str(tmp_path / "run-model")
    photos = [tmp_path / f"{seed}.jpg" for seed in (1000, 1001, 1002)]
    colours = [write_picture(path, int(path.stem), (200, 150)) for path in photos]
    assert main(["sample", export, "--image", *map(str, photos)]) == 0
    expected = [f"{path}: {colour}" for path, colour in zip(photos, colours, strict=True)]
    assert capsys.readouterr().out.splitlines() == expected

    placed = ["sample", export, "--image", str(photos[0]), "--prompt"]
    assert main([*placed, "<image>\nWhat is in this picture?"]) == 0
    assert capsys.readouterr().out.splitlines() == colours[:1]
    assert main([*placed, "<image> or <image>?"]) == 2
    assert "one <image> for each picture" in capsys.readouterr().err

    assert main(["sample", export, "--prompt", "What?", "--image", str(table)]) == 2
    assert "labels.csv is not an image" in capsys.readouterr().err
