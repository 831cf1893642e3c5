"""Lists the files from which a draft's run is built, on this machine and on the hub.

The data is listed by its own readers, so a file that they leave out is no input. A path that does
not exist has no files. `base` is the folder of the spec file. Nothing here imports torch.
"""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

from p2pdiloco.data.limits import NotDataError
from p2pdiloco.data.paths import find_files, locate
from p2pdiloco.data.reader import read_sources
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.sources import Source, evaluation_sources, file_sources, list_sources
from p2pdiloco.errors import UserError
from p2pdiloco.files.exclusions import is_hidden, metadata_names
from p2pdiloco.files.model_files import is_model_file, is_tokenizer_file
from p2pdiloco.files.splits import TRAIN
from p2pdiloco.spec import DataSpec, RunSpec

HUB_TIMEOUT_S = 5.0
"""The longest wait for the hub's list of a repository, since a run must also resume offline."""

_WEIGHTS = re.compile(r"((adapter_)?model|[^/]*-\d+)\.safetensors")
_OF_EARLIER_TRAINING = ("adapter_config.json", "system_message.txt")
_IMAGE_TABLES = (".parquet", ".arrow")
"""The files that hold images together with their labels."""
_LABEL_TABLES = ("metadata.csv", "metadata.jsonl")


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
