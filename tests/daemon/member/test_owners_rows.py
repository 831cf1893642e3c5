"""A member deletes the owner's rows, and nothing else."""

from pathlib import Path

from p2pdiloco.spec import DataSpec, GenesisSpec, Manifest, RunFile, RunSpec
from p2pdiloco.spec.files import RunFiles, row_files
from p2pdiloco_daemon.member.owners_rows import OwnersRows

ROWS = (
    "data/held-out.shard",
    "data/train-0000.shard",
    "task/training.jsonl",
    "task/held-out.index",
)
OTHERS = ("base/model.safetensors", "model/lessons.json", "task/code.py", "task/contents.json")
MANIFEST = tuple(
    RunFile(name=name, num_bytes=1, sha256=f"{number:064x}")
    for number, name in enumerate(ROWS + OTHERS)
)


def spec_with(source: str = "files") -> RunSpec:
    genesis = GenesisSpec.model_construct(manifest=Manifest.model_construct(files=MANIFEST))
    return RunSpec.model_construct(data=DataSpec.model_construct(source=source), genesis=genesis)


def test_rows_and_their_downloads_go_but_her_files_and_the_targets_of_links_stay(
    tmp_path: Path,
) -> None:
    files = RunFiles.in_directory(tmp_path / "node")
    linked, *shards = (files.root / name for name in ROWS)
    gone = [*shards, files.partial(MANIFEST[1]), files.task_scratch / "prompt.txt"]
    kept = [*(files.root / name for name in OTHERS), files.partial(MANIFEST[-1])]
    kept += [files.data / "her-notes.txt", tmp_path / "owners.shard"]
    for path in (*gone, *kept):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("x")
    linked.symlink_to(kept[-1])
    OwnersRows.held_in(tmp_path / "node", spec_with()).delete()
    left = {path for path in tmp_path.rglob("*") if path.is_file()}
    assert left == {*kept, files.deletion_mark}


def test_the_shards_of_the_built_in_text_are_kept() -> None:
    assert not any(file.name.startswith("data/") for file in row_files(spec_with("kjv")))


def test_own_data_has_nothing_to_delete(tmp_path: Path) -> None:
    assert OwnersRows.held_in(tmp_path, spec_with("own")) is None
