"""Puts the base under an adapter among a run's files, and names its files as early as possible.

Members who have joined fetch the base as soon as it is named, while the owner's check goes on.
"""

import shutil
from contextlib import suppress
from pathlib import Path

from huggingface_hub import file_exists, get_hf_file_metadata, hf_hub_download, hf_hub_url
from transformers.utils import SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME

from p2pdiloco.models.checkpoint import checkpoint_folder, weight_files
from p2pdiloco.spec import HubSource, RunFile
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco_daemon.owner.preflight.genesis_files import describe_files
from p2pdiloco_daemon.owner.preflight.inputs import Inputs


def name_base_on_hub(inputs: Inputs) -> None:
    """Names the weights that the owner has yet to download, by the hub's word on their digests."""
    checkpoint = str(inputs.model.checkpoint)
    if not (inputs.draft.adapter and inputs.on_base) or Path(checkpoint).is_dir():
        return
    folder = checkpoint_folder(checkpoint)
    with suppress(FileNotFoundError):
        if all((folder / name).exists() for name in weight_files(folder)):
            return
    hub = _source_of(checkpoint, folder)
    # The types depend on the hub client's HTTP library. The download reports what is wrong.
    with suppress(Exception):
        names = [SAFE_WEIGHTS_NAME]
        if not file_exists(checkpoint, SAFE_WEIGHTS_NAME, revision=hub.revision):
            hf_hub_download(checkpoint, SAFE_WEIGHTS_INDEX_NAME, revision=hub.revision)
            names = [name for name in weight_files(folder) if name.endswith(".safetensors")]
        inputs.on_base(BaseFiles(files=tuple(_file_on(hub, name) for name in names), hub=hub))


def write_base(inputs: Inputs, files: RunFiles, is_kept: bool) -> BaseFiles:
    """Puts the downloaded base among the run's files, if the run has an adapter, and names it.

    A run that is only checked uses symbolic links. Files in the hub's cache never change, so a hard
    link will do for them. A user's own folder may change, so its files are copied.
    """
    if not inputs.draft.adapter:
        return BaseFiles()
    checkpoint = str(inputs.model.checkpoint)
    folder = checkpoint_folder(checkpoint)
    is_on_hub = not Path(checkpoint).is_dir()
    files.base.mkdir(parents=True)
    targets = [files.base / name for name in sorted(weight_files(folder))]
    for target in targets:
        source = (folder / target.relative_to(files.base)).resolve()
        with suppress(OSError):  # Links may be unsupported, or cross file systems.
            if not is_kept:
                target.symlink_to(source)
            elif is_on_hub:
                target.hardlink_to(source)
        if not target.exists():
            shutil.copyfile(source, target)
    hub = _source_of(checkpoint, folder) if is_on_hub else None
    base = BaseFiles(files=describe_files(targets, files), hub=hub)
    if inputs.on_base:
        inputs.on_base(base)
    return base


def _source_of(checkpoint: str, folder: Path) -> HubSource:
    """Returns a checkpoint's source. Its folder in the hub's cache is named after its revision."""
    return HubSource(repository=checkpoint, revision=folder.name)


def _file_on(hub: HubSource, name: str) -> RunFile:
    """Describes a file of weights on the hub, whose ETag is its SHA-256."""
    found = get_hf_file_metadata(hf_hub_url(hub.repository, name, revision=hub.revision))
    return RunFile(name=f"base/{name}", num_bytes=found.size or 0, sha256=found.etag or "")
