"""The child process that turns a member's own files into shards, unless those are up to date.

A *receipt* records the inputs and the digests of the shards. While both still match, the shards are
kept, and the report on the data is repeated from the receipt.
"""

import hashlib
import json
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path

from p2pdiloco.data.checks.dropped_data import with_length_advice
from p2pdiloco.data.checks.judgement import Judge
from p2pdiloco.data.checks.refusals import require_few_bad_rows
from p2pdiloco.data.paths import find_files
from p2pdiloco.data.records import DataReport, Progress
from p2pdiloco.data.sharding.held_out import ALL_TRAINED
from p2pdiloco.data.sharding.samples import examples_in
from p2pdiloco.data.sharding.shards import shard_writer_for
from p2pdiloco.data.tokenizing.preparation import BatchMap, Preparation, map_in_process
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.export.conventions import OWN_CONVENTIONS_FILE, conventions_of
from p2pdiloco.export.prompt_check import require_same_prompts
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.task import task_definition, task_traits
from p2pdiloco_daemon.member.own_columns import own_data_spec
from p2pdiloco_daemon.member.provision.child_calls import (
    TOKENIZE,
    ByteCount,
    TokenizeRequest,
    batched_progress,
)
from p2pdiloco_daemon.storage.files import disk_access, write_whole
from p2pdiloco_daemon.storage.layout import JOIN_FILE
from p2pdiloco_daemon.system.kernel import work_in_background
from p2pdiloco_daemon.system.processes.call import displayable, serve
from p2pdiloco_daemon.system.processes.worker_pool import WorkerPool
from p2pdiloco_daemon.training.preview import Preview, reading_rows

RECEIPT_FILE = "own-shards.json"
"""Records which files the shards were made from. It is written after the shards."""


def update_shards(
    data: DataSpec,
    task: TaskName,
    files: RunFiles,
    progress: Progress,
    settings: Sequence[str] = (),
    map_batches: BatchMap = map_in_process,
) -> list[str]:
    """Rebuilds the shards if the data has changed, and returns the report's lines for the member.

    `data.paths` must be absolute. `settings` are the member's own, as `data.KEY=VALUE`.
    """
    receipt_path = files.root / RECEIPT_FILE
    try:
        inputs = _fingerprint(data, files.root, settings)
    except UserError:
        # The files are gone. The owner's `train FILE` resumes on its shards, but a member gets the
        # error, since it can name other files with `--data`.
        is_member = (files.root.parent / JOIN_FILE).exists()
        if is_member or not _has_shards(files):
            raise
        return ["the files are gone, so the node trains on the examples that it has made of them"]
    kept = _digest_of_kept_paths(data, files.root)
    with suppress(OSError, ValueError, KeyError, TypeError):
        receipt = json.loads(receipt_path.read_bytes())
        is_same = receipt["inputs"] == inputs and receipt["kept"] == kept
        are_images = task_traits(task).classifies_images
        # The conventions say how to prompt the model, and only tokenizing writes them.
        has_conventions = are_images or (files.root / OWN_CONVENTIONS_FILE).exists()
        if is_same and has_conventions and _has_shards(files):
            done = "read" if are_images else "tokenized"
            return [*receipt["lines"], f"the files have not changed and were not {done} again"]
    data, notes = own_data_spec(data, task_definition(task), settings)
    report = DataReport()
    with disk_access(files.data):
        if task_traits(task).classifies_images:
            summary = [_write_images(data, files, report, progress)]
        else:
            summary = _write_tokens(data, task, files, report, progress, map_batches)
        lines = [*report.lines(), *notes, *summary]
        receipt = {"inputs": inputs, "kept": kept, "shards": _digests(files.data), "lines": lines}
    write_whole(receipt_path, json.dumps(receipt).encode(), ())
    return lines


def _has_shards(files: RunFiles) -> bool:
    """Returns whether the shards that were made last are all there, and intact."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        receipt = json.loads((files.root / RECEIPT_FILE).read_bytes())
        return bool(receipt["shards"] == _digests(files.data))
    return False


def _write_tokens(
    data: DataSpec,
    task: TaskName,
    files: RunFiles,
    report: DataReport,
    progress: Progress,
    map_batches: BatchMap,
) -> list[str]:
    """Tokenizes the data into new shards, and returns warnings, a preview and the counts."""
    tokenizer = load_tokenizer(data.tokenizer)
    segments = files.root / "tokenized"
    preparation = Preparation(data, task, tokenizer, files.root, report, segments)
    _, examples = preparation.examples(progress, map_batches)
    examples = with_length_advice(examples, report)
    first = next(examples)
    judge = Judge(task, tokenizer)
    examples = judge.observed(chain([first], examples))
    _make_empty(files.data)
    write_shards = shard_writer_for(task_definition(task), data)
    length = data.sequence_length
    validation = preparation.validation
    test_rows = validation.examples(task, preparation.tokenizer) if validation else None
    made = write_shards(examples, task, tokenizer, length, files.data, data.max_tokens, test_rows)
    shutil.rmtree(segments, ignore_errors=True)
    counts = f"{made.num_examples:,} examples with {made.num_tokens:,} tokens"
    held_out = f", {made.num_held_out:,} held out" if made.num_held_out else f"; {ALL_TRAINED}"
    has_rows = bool(data.prompt_column) and task_traits(task).packs_documents
    conventions = conventions_of(
        examples_in(files.data), tokenizer, preparation.defaults, report, has_rows=has_rows
    )
    require_same_prompts(preparation, preparation.tokenizer)
    conventions.write(files, is_private=True)
    doubts = chain(judge.warnings(report, data, positions=None), made.warnings())
    warnings = [f"warning: {each}" for each in doubts]
    preview = Preview.of(first, tokenizer.decode, task_traits(task))
    return [*warnings, *_preview_lines(preview, report), counts + held_out]


def _preview_lines(preview: Preview, report: DataReport) -> list[str]:
    rows = reading_rows(preview, report)
    rows.pop("changed", None)  # The report's own lines say that, and in which rows.
    return [f"{label}: {text}" for label, text in rows.items()]


def _write_images(data: DataSpec, files: RunFiles, report: DataReport, progress: Progress) -> str:
    """Writes image shards with the run's classes and processor, and returns a line of counts."""
    # imported late: a run of text needs neither torch nor Pillow here
    from p2pdiloco.data.classification.reader import open_images, prepare_images
    from p2pdiloco.data.classification.shards import Classes, write_image_shards
    from p2pdiloco.models.classifiers import ImageProcessing, checkpoint_config, classes_of

    processing = ImageProcessing.load(str(files.model))
    config = checkpoint_config(str(files.model))
    classes = Classes(classes_of(config), are_fixed=True)
    source = open_images(data, files.root, report, classes.names)
    images = prepare_images(source, processing.resize, report, progress)
    _make_empty(files.data)
    made = write_image_shards(images, classes, processing.size, files.data, report)
    require_few_bad_rows(data, report)
    return f"{made.num_images:,} images to train on, {made.num_held_out:,} held out"


def _make_empty(folder: Path) -> None:
    with suppress(FileNotFoundError):
        shutil.rmtree(folder)
    folder.mkdir(parents=True)


def _fingerprint(data: DataSpec, directory: Path, settings: Sequence[str]) -> str:
    """Returns a digest that changes whenever a file or a setting is added, removed or modified."""
    digest = hashlib.sha256("".join(map(ascii, settings)).encode())
    for path in find_files(data.paths, directory, DataReport()):
        with disk_access(path):
            stat = path.stat()
        identity = (str(path), stat.st_size, stat.st_mtime_ns, stat.st_ino)
        digest.update(ascii(identity).encode())
    return digest.hexdigest()


def _digest_of_kept_paths(data: DataSpec, directory: Path) -> str:
    """Returns a digest that changes if an edit of a `.gitignore` leaves out other files."""
    paths: list[Path] = []
    with suppress(UserError):  # The reader says so if nothing is left.
        paths = find_files(data.paths, directory, DataReport(), sifts=True)
    return hashlib.sha256(ascii(paths).encode()).hexdigest()


def _digests(folder: Path) -> dict[str, str]:
    digests = {}
    for path in folder.glob("*.shard"):
        with path.open("rb") as file:
            digests[path.name] = hashlib.file_digest(file, "sha256").hexdigest()
    return digests


def _work(request: TokenizeRequest, report: Callable[[ByteCount], None]) -> list[str]:
    # Any paths in the spec refer to the owner's machine.
    local = {"paths": request.paths, "chat_template": None}
    data = request.data.model_copy(update=local)
    files = RunFiles(request.root)
    with batched_progress(report) as progress, WorkerPool(request.num_cores) as pool:
        lines = update_shards(data, request.task, files, progress, request.settings, pool.map)
    return [displayable(line) for line in lines]


if __name__ == "__main__":
    work_in_background()
    serve(TOKENIZE, _work)
