"""Chooses the files of an export that are uploaded, since its folder may hold others by then."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

from p2pdiloco.export.expected_prompts import PROMPTS_FILE
from p2pdiloco.files.model_files import model_files, without_local_paths

_BESIDE_THE_MODEL = (
    "model.safetensors",
    "adapter_model.safetensors",
    "adapter_config.json",
    "system_message.txt",
    PROMPTS_FILE,
)
"""The files that an export writes, besides the model's own, its shards and the GGUF file with
its Modelfiles."""
_INDEX = "model.safetensors.index.json"
_GGUF_FILE = re.compile(r"\AFROM \./(?P<stem>[^/\n]+)(?P<ending>-\w+\.gguf)$", re.MULTILINE)


def upload_files(folder: Path, name: str) -> dict[str, Path | bytes]:
    """Returns what to upload of an export: a file or its content, by its path in the repository.

    Settings lose their local paths. A GGUF file is renamed to `name`, because it has the name of
    its run, which is often that of the data.
    """
    paths = model_files(folder) | {each: folder / each for each in _weights_and_extras(folder)}
    files: dict[str, Path | bytes] = {}
    for each, path in paths.items():
        is_settings = each.endswith("config.json")
        files[each] = without_local_paths(each, path.read_bytes()) if is_settings else path
    if not any(each.endswith(".safetensors") for each in files):
        files |= _gguf_files(folder, name)
    return files


def _weights_and_extras(folder: Path) -> Iterator[str]:
    yield from (name for name in _BESIDE_THE_MODEL if (folder / name).is_file())
    if (folder / _INDEX).is_file():
        yield from json.loads((folder / _INDEX).read_bytes())["weight_map"].values()


def _gguf_files(folder: Path, name: str) -> dict[str, Path | bytes]:
    """Returns the Modelfiles, and the GGUF file that the first of them names."""
    files: dict[str, Path | bytes] = {}
    for modelfile in filter(Path.is_file, (folder / "Modelfile", folder / "Modelfile.q4_k_m")):
        text = modelfile.read_bytes().decode()
        source = _GGUF_FILE.match(text)
        if source:
            renamed = name + source["ending"]
            files[modelfile.name] = f"FROM ./{renamed}{text[source.end() :]}".encode()
            if modelfile.name == "Modelfile":
                files[renamed] = folder / (source["stem"] + source["ending"])
    return files
