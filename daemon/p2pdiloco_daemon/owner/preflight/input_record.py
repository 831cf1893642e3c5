"""Records the content of the files that a run was built from, so that a change is noticed.

The files are on this machine or on the hub. The data is listed by its own readers, so a file that
they leave out is no input. A path that does not exist has no files. `base` is the folder of the
spec file. Nothing here imports torch.

The record stays in the bootstrap peer's directory. Each file has a digest, and a stamp from the
file system. Only a file whose stamp differs is read again, so a comparison usually takes no time.
"""

import hashlib
import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from math import inf
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from pydantic import BaseModel

from p2pdiloco.data.limits import NotDataError
from p2pdiloco.data.paths import find_files, locate, shown
from p2pdiloco.data.reader import read_sources
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.sources import Source, evaluation_sources, file_sources, list_sources
from p2pdiloco.errors import UserError
from p2pdiloco.files.exclusions import is_hidden, metadata_names
from p2pdiloco.files.model_files import is_model_file, is_tokenizer_file
from p2pdiloco.files.splits import TRAIN
from p2pdiloco.spec import DataSpec, RunFile, RunSpec
from p2pdiloco.spec.files import sha256_of
from p2pdiloco_daemon.storage.files import logging_store_errors, warn_skipped, write_whole
from p2pdiloco_daemon.system.terminal import say

RECORD_FILE = "genesis/inputs.json"

QUICK_BYTES = 1 << 30
"""This much is hashed in a few seconds. Before more is hashed, the user is told."""
BYTES_PER_TOKEN_MAX = 16
"""With `data.max_tokens`, at most this much of the data is hashed for each token, or else
`QUICK_BYTES`. The run reads only the start of its data, which may be of any size."""

HUB_TIMEOUT_S = 5.0
"""The longest wait for the hub's list of a repository, since a run must also resume offline."""

_WEIGHTS = re.compile(r"((adapter_)?model|[^/]*-\d+)\.safetensors")
_OF_EARLIER_TRAINING = ("adapter_config.json", "system_message.txt")
_IMAGE_TABLES = (".parquet", ".arrow")
"""The files that hold images together with their labels."""
_LABEL_TABLES = ("metadata.csv", "metadata.jsonl")


class Stamp(NamedTuple):
    """What the file system says of a file. No program can write to a file and keep its ctime."""

    num_bytes: int
    mtime_ns: int
    ctime_ns: int
    inode: int


class InputFile(BaseModel, frozen=True):
    stamp: Stamp | None
    """It is None for a place at which a row's picture was missing."""
    sha256: str | None = None
    """Without a digest, a file counts as changed as soon as its stamp differs."""


class InputRecord(BaseModel, frozen=True):
    """The inputs of a run. A path within the spec file's folder is relative to that folder."""

    files: dict[str, InputFile]
    pictures: dict[str, InputFile] = {}
    """The files that rows name, which no listing of the data need include."""
    hub: dict[str, dict[str, str]]
    """The id of each file's content, by repository on the hub and by path."""


def begin_record(draft: RunSpec, base: Path) -> InputRecord:
    """Stamps the inputs before the run is built, so that an edit during the build is a change."""
    paths = _listed(draft, base, known={})
    return InputRecord(
        files={name: InputFile(stamp=_stamp(base / name)) for name in paths},
        hub=hub_files(draft, base),
    )


def subject_of(draft: RunSpec, base: Path) -> str:
    """Returns a digest of all that the draft's members would get of the owner's data and model.

    Drafts that differ only in how they train have the same digest. It covers the files' stamps and
    not their content, so a file that was merely touched counts as other data.
    """
    stamps = {name: _stamp(base / name) for name in _listed(draft, base, known={})}
    data = draft.data.model_dump(mode="json", exclude={"sequence_length"})
    start = draft.adapter.start if draft.adapter else None
    prompts = draft.rl.prompts if draft.rl else None
    subject = [str(base), stamps, data, draft.model.checkpoint, start, prompts]
    return hashlib.sha256(json.dumps(subject).encode()).hexdigest()


def with_digests(
    begun: InputRecord,
    draft: RunSpec,
    copies: Iterable[RunFile],
    pictures: Iterable[str],
    base: Path,
) -> InputRecord:
    """Completes the record with the digests, and with the `pictures` that rows have named.

    `copies` are the manifest's entries for an adapter's base, which need not be hashed again.
    """
    digests: dict[str, str | None] = {}
    checkpoint = locate(draft.model.checkpoint or "", base)
    if checkpoint:
        for file in copies:
            digests[_name(checkpoint / file.name.removeprefix("base/"), base)] = file.sha256
    models = {_name(path, base) for path in model_files(draft, base)}
    max_tokens = draft.data.max_tokens
    budget_bytes = max(QUICK_BYTES, BYTES_PER_TOKEN_MAX * max_tokens) if max_tokens else inf

    def with_digest(name: str, stamp: Stamp | None) -> InputFile:
        """Hashes a file, unless it is data beyond the budget or has changed since its stamp."""
        nonlocal budget_bytes
        if stamp is None:
            return InputFile(stamp=None)
        if name not in models:
            budget_bytes -= stamp.num_bytes
            if budget_bytes < 0:
                return InputFile(stamp=stamp)
        digest = digests.get(name) or _digest(base / name)
        return InputFile(stamp=stamp, sha256=digest if _stamp(base / name) == stamp else None)

    files = {name: with_digest(name, file.stamp) for name, file in begun.files.items()}
    names = sorted({_name(Path(path), base) for path in pictures} - files.keys())
    named = {name: with_digest(name, _stamp(base / name)) for name in names}
    return begun.model_copy(update={"files": files, "pictures": named})


def save_record(record: InputRecord, directory: Path) -> None:
    """Writes the record with `json`, which unlike pydantic keeps a name that is not UTF-8."""
    write_whole(directory / RECORD_FILE, json.dumps(record.model_dump()).encode(), ())


def changed_input(draft: RunSpec, base: Path, directory: Path, *, asks_hub: bool) -> str | None:
    """Returns a clause such as "chats.jsonl has changed", or None if the run has these inputs.

    `directory` holds the draft's signed run. A repository on the hub counts as unchanged if it is
    not asked, or does not answer. Without a readable record, no change is known.
    """
    path = directory / RECORD_FILE
    try:
        record = InputRecord.model_validate(json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except OSError, ValueError:
        warn_skipped(path, "is damaged, so a change of the run's data would go unnoticed")
        return None
    names = _listed(draft, base, known=record.files)
    recorded = record.files | record.pictures
    stamps = {name: _stamp(base / name) for name in (*names, *record.pictures)}
    change = _changed_name(recorded, stamps, base) or _changed_content(recorded, stamps, base)
    if change:
        return change
    restamped = record.model_copy(
        update={
            "files": _with_stamps(record.files, stamps),
            "pictures": _with_stamps(record.pictures, stamps),
        }
    )
    if restamped != record:  # The files that were touched or copied need not be read again.
        with logging_store_errors():
            save_record(restamped, directory)
    return _changed_on_hub(draft, base, record) if asks_hub and record.hub else None


def model_files(draft: RunSpec, base: Path) -> Iterator[Path]:
    """Yields the local files of the base, the starting adapter, the tokenizer and the template."""
    for name in (*_model_names(draft), draft.data.chat_template):
        path = locate(name, base) if name else None
        if path and path.is_dir():
            files = sorted([*path.glob("*"), *path.glob("*/*.jinja")])
            yield from (each for each in files if _is_input(each.relative_to(path).as_posix()))
        elif path:
            yield path


def training_files(draft: RunSpec, base: Path, is_known: Callable[[Path], bool]) -> list[Path]:
    """Returns the local files that the run learns from, in the order in which they are read.

    A file that `is_known` to hold data is not opened to find out.
    """
    data = draft.data
    with suppress(UserError, OSError):
        if draft.rl:
            names = [name for name in (draft.rl.code, draft.rl.prompts) if name]
            located = filter(None, (locate(name, base) for name in names))
            sources = file_sources(list(map(str, located)), base, DataReport(), data.split)
            return _with_data(sources, draft, is_known)
        if data.dataset and not locate(data.dataset, base):
            return []
        if draft.traits.classifies_images:
            return _image_files(data, base)
        if data.dataset:
            sources = [*list_sources(data, base, DataReport()), *evaluation_sources(data, base)]
            return _with_data(sources, draft, is_known)
        return _with_data(file_sources(data.paths, base, DataReport(), data.split), draft, is_known)
    return []


def validation_files(draft: RunSpec, base: Path, is_known: Callable[[Path], bool]) -> list[Path]:
    """Returns the files of `data.eval_paths`."""
    with suppress(UserError, OSError):
        sources = file_sources(draft.data.eval_paths, base, DataReport(), TRAIN)
        return _with_data(sources, draft, is_known)
    return []


def hub_files(draft: RunSpec, base: Path) -> dict[str, dict[str, str]]:
    """Returns the id of each file's content, for each of the draft's repositories on the hub.

    A repository that the hub does not list in time is left out.
    """
    repositories = dict.fromkeys(_model_names(draft), "model")
    if draft.data.dataset:
        repositories[draft.data.dataset] = "dataset"
    found = {}
    for name, kind in repositories.items():
        ids = None if locate(name, base) else _content_ids(name, kind)
        if ids is None:
            continue
        paths = list(map(PurePosixPath, ids))
        if kind == "model":
            inputs = [path for path in paths if _is_input(str(path))]
        else:
            metadata = metadata_names(path.name for path in paths)
            inputs = [path for path in paths if not (is_hidden(path.name) or path.name in metadata)]
        found[name] = {str(path): ids[str(path)] for path in inputs}
    return found


def _changed_name(
    recorded: Mapping[str, InputFile], stamps: Mapping[str, Stamp | None], base: Path
) -> str | None:
    """Describes the first file that is new, or that the run would not read any more."""
    for name, stamp in stamps.items():
        if stamp and not (name in recorded and recorded[name].stamp):
            return f"{_shown(name, base)} has been added"
    for name, file in recorded.items():
        if file.stamp and not stamps.get(name):
            return (
                f"{_shown(name, base)} has been {'excluded' if _stamp(base / name) else 'removed'}"
            )
    return None


def _changed_content(
    recorded: Mapping[str, InputFile], stamps: Mapping[str, Stamp | None], base: Path
) -> str | None:
    """Describes the first file whose content differs. Sizes and small files are compared first."""
    sizes = {
        name: stamp.num_bytes
        for name, stamp in stamps.items()
        if stamp and stamp != recorded[name].stamp
    }
    for name, num_bytes in sizes.items():
        file = recorded[name]
        if not (file.sha256 and file.stamp and file.stamp.num_bytes == num_bytes):
            return f"{_shown(name, base)} has changed"
    if sum(sizes.values()) > QUICK_BYTES:
        say("comparing the model and the data with those of the run ...", file=sys.stderr)
    for name in sorted(sizes, key=sizes.__getitem__):
        if _digest(base / name) != recorded[name].sha256:
            return f"{_shown(name, base)} has changed"
    return None


def _changed_on_hub(draft: RunSpec, base: Path, record: InputRecord) -> str | None:
    for repository, ids in hub_files(draft, base).items():
        differences = ids.items() ^ record.hub.get(repository, ids).items()
        if differences:
            name, _ = min(differences)
            return f"{shown(name)} of {repository} has changed on the hub"
    return None


def _listed(draft: RunSpec, base: Path, known: Mapping[str, InputFile]) -> list[str]:
    """Returns the names of the draft's inputs. `known` files were found to hold data before."""

    def is_known(path: Path) -> bool:
        return _name(path, base) in known

    paths = [
        *validation_files(draft, base, is_known),
        *training_files(draft, base, is_known),
        *model_files(draft, base),
    ]
    return list(dict.fromkeys(_name(path, base) for path in paths))


def _with_stamps(
    files: Mapping[str, InputFile], stamps: Mapping[str, Stamp | None]
) -> dict[str, InputFile]:
    return {name: InputFile(stamp=stamps.get(name), sha256=f.sha256) for name, f in files.items()}


def _name(path: Path, base: Path) -> str:
    """Returns a file's name in the record, which stays the same if `base` is moved."""
    return str(path.absolute()).removeprefix(f"{base.absolute()}/")


def _shown(name: str, base: Path) -> str:
    return shown(_name(base / name, Path()))


def _stamp(path: Path) -> Stamp | None:
    with suppress(OSError, ValueError):  # A row may give any text as the path of its picture.
        status = os.stat(path)
        return Stamp(status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino)
    return None


def _digest(path: Path) -> str | None:
    with suppress(OSError):
        return sha256_of(path) if path.is_file() else None
    return None


def _model_names(draft: RunSpec) -> list[str]:
    """Returns the folders or hub names of the base, the starting adapter and the tokenizer."""
    start = draft.adapter.start if draft.adapter else None
    tokenizer = None if draft.data.tokenizer == "bytes" else draft.data.tokenizer
    return [name for name in (draft.model.checkpoint, start, tokenizer) if name]


def _is_input(name: str) -> bool:
    """Returns whether a model's file decides what is trained, unlike its licence and its card."""
    is_setting = is_model_file(name) and name.endswith(".json")
    is_weights = bool(_WEIGHTS.fullmatch(name))
    return is_weights or is_setting or is_tokenizer_file(name) or name in _OF_EARLIER_TRAINING


def _with_data(
    sources: list[Source], draft: RunSpec, is_known: Callable[[Path], bool]
) -> list[Path]:
    """Returns the files of the sources, without those in a folder that the reader would skip."""
    return [
        Path(source.name)
        for source in sources
        if os.path.isfile(source.name)
        and (source.is_named or is_known(Path(source.name)) or _holds_data(source, draft))
    ]


def _holds_data(source: Source, draft: RunSpec) -> bool:
    """Returns False for a file that is no data, such as a run's spec or a PDF among texts."""
    if draft.traits.reader or draft.traits.rolls_out:  # Their rows are not those of a text task.
        return not source.name.endswith(".toml")
    named = Source("file", source.name, source.num_bytes)
    try:
        next(read_sources([named], draft.data, DataReport()))
    except UserError as error:
        return not isinstance(error, NotDataError)
    return True


def _image_files(data: DataSpec, base: Path) -> list[Path]:
    """Returns the images of a classifier's run, and the tables that hold or label them."""
    # imported late: a run of text needs no Pillow
    from p2pdiloco.data.classification.folders import is_named_like_image
    from p2pdiloco.data.classification.reader import open_images

    files = find_files([data.dataset] if data.dataset else data.paths, base, DataReport())
    tables = [file for file in files if file.suffix.lower() in _IMAGE_TABLES]
    if tables:
        return tables
    contents = (record.content for record in open_images(data, base, DataReport()).records)
    images = [
        each for each in contents if isinstance(each, Path) and is_named_like_image(each.name)
    ]
    return [*images, *(file for file in files if file.name in _LABEL_TABLES)]


def _content_ids(repository: str, kind: str) -> dict[str, str] | None:
    """Returns git's id of each file in the newest revision, or None if the hub does not tell."""
    from huggingface_hub import dataset_info, model_info  # imported late: most do without

    ask = model_info if kind == "model" else dataset_info
    with suppress(Exception):  # whichever HTTP library the hub client uses
        info = ask(repository, files_metadata=True, timeout=HUB_TIMEOUT_S)
        return {file.rfilename: str(file.blob_id or info.sha) for file in info.siblings or ()}
    return None
