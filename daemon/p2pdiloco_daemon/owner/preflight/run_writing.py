"""The steps of building a run that do not depend on its task.

`build.py` calls them to complete a draft with its genesis and manifest, so that it can be signed.
The steps check that some device has enough memory, write the initial weights, and add the base and
what the run keeps of its checkpoint for an export.

The files of an adapter's base are named as early as possible, because members who have joined then
fetch them while the owner's check goes on.
"""

import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

import torch
from huggingface_hub import file_exists, get_hf_file_metadata, hf_hub_download, hf_hub_url
from rich.filesize import decimal
from transformers import PretrainedConfig, PreTrainedModel
from transformers.utils import SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME

from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.samples import examples_in, texts_of
from p2pdiloco.data.tokenizing.tokenizer import tokenizer_in_file
from p2pdiloco.errors import UserError
from p2pdiloco.export.conventions import OWN_CONVENTIONS_FILE, conventions_of, tokenizer_as_trained
from p2pdiloco.export.origin import keep_origin
from p2pdiloco.export.prompt_check import require_same_prompts
from p2pdiloco.export.same_tokens import difference, differences
from p2pdiloco.models import presets
from p2pdiloco.models.checkpoint import checkpoint_folder, weight_files
from p2pdiloco.models.memory.fit import trained_bytes_per_parameter
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import Footprint, GenesisSpec, HubSource, Manifest, RunFile, RunSpec
from p2pdiloco.spec.files import RunFiles, sha256_of
from p2pdiloco.spec.genesis import HUB_WEIGHTS_FILE, BaseFiles, HubWeights
from p2pdiloco.spec.task import task_traits
from p2pdiloco_daemon.owner.preflight.genesis_files import describe_files, write_first_states
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.model_placement import NoRoom, find_placement
from p2pdiloco_daemon.owner.preflight.report import DataFacts, ImageFacts
from p2pdiloco_daemon.system.progress import timer
from p2pdiloco_daemon.system.sensors import free_host_bytes
from p2pdiloco_daemon.training.memory.estimates import VECTOR_BYTES_PER_PARAMETER


@dataclass(frozen=True, slots=True)
class Built:
    """A run as it would be signed."""

    spec: RunSpec
    architecture: str
    config: PretrainedConfig
    original_logits: torch.Tensor | None
    """The logits of the model as it was loaded. An adapter on a language model has none, because it
    is built without the base's values."""
    data: DataFacts | None
    images: ImageFacts | None = None


def require_room(size: int, draft: RunSpec, device: str) -> None:
    """Raises UserError unless some device has room to train a model of `size` parameters.

    The host must also hold the model in float32, because it is built there. This needs only the
    number of parameters, so it can refuse a model before any weights are downloaded.
    """
    weight_bytes = size * VECTOR_BYTES_PER_PARAMETER
    try:
        needed = weight_bytes if draft.adapter else size * trained_bytes_per_parameter(draft)
        find_placement(["float32"], lambda _: needed, device, may_fill=True)
        free = free_host_bytes()
        if weight_bytes > free:
            raise NoRoom(f"needs {decimal(weight_bytes)} of memory ({decimal(free)} are free)")
    except NoRoom as error:
        alternative = "a smaller model" if draft.adapter else "a smaller model or an adapter"
        raise UserError(
            f"there is not enough memory to try this model: with {size:,} parameters it {error}; "
            f"choose {alternative}, or start the run on a larger machine"
        ) from error


def write_states(
    draft: RunSpec, model: PreTrainedModel, buffers: Mapping[str, torch.Tensor], directory: Path
) -> GenesisSpec:
    """Writes version 0 of each fragment, from the trained parameters and these buffers."""
    state = {**presets.trained_parameters(model), **buffers}
    return write_first_states(draft, state, presets.embedding_names(model), buffers, directory)


def finish_files(
    inputs: Inputs,
    files: RunFiles,
    model: PreTrainedModel,
    task: TaskName,
    footprint: Footprint,
    base: BaseFiles,
) -> Manifest:
    """Adds what the run keeps of its checkpoint to the run's files, and returns the manifest.

    It also writes what an export must know of the examples, such as their system message, and adds
    warnings to `inputs`. The `base` is among the files already.
    """
    draft = inputs.draft
    checkpoint = inputs.model.checkpoint
    if checkpoint:
        _write_origin(inputs, checkpoint, files, model)
    examples = examples_in(files.data) if draft.traits.has_sequences else None
    if examples:
        _write_conventions(inputs, examples, files, task)
        inputs.warnings += _tokenizer_warnings(inputs, examples, files, model)
    if checkpoint and not draft.adapter:
        _write_hub_weights(checkpoint, files)
    return Manifest(
        task=task,
        files=(*base.files, *_list_files(draft, files)),
        footprint=footprint,
        hub=base.hub,
        versions={name: version(name) for name in ("p2pdiloco", "transformers", "peft")},
    )


def completed(draft: RunSpec, genesis: GenesisSpec, data: DataFacts | None) -> RunSpec:
    """Returns the draft with its genesis, which makes it a complete spec.

    With the members' own data, `epoch_tokens` is the size of the owner's sample, which the roster
    then replaces.
    """
    epoch_tokens = data.num_targets if data else None
    return draft.with_genesis(genesis.model_copy(update={"epoch_tokens": epoch_tokens}))


def name_base_on_hub(inputs: Inputs) -> None:
    """Tells waiting members of the base's files before their download, with the hub's digests."""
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


def _write_conventions(
    inputs: Inputs, examples: Sequence[Example], files: RunFiles, task: TaskName
) -> None:
    """Records how the model is to be asked, and refuses if that differs from the training."""
    draft = inputs.draft
    has_questions = bool(inputs.report.columns_with("input", "chat"))
    # `has_rows` says that the examples are conversations which were written as plain text.
    has_rows = has_questions and not task_traits(task).marks_answers
    conventions = conventions_of(
        examples, inputs.tokenizer, inputs.data.defaults, inputs.report, has_rows=has_rows
    )
    conventions.write(files, is_private=draft.data.source == "own")
    run = draft.model_copy(update={"task": task})
    asking = tokenizer_as_trained(run, inputs.tokenizer, conventions)
    with timer("comparing the export's prompts with the examples"):
        require_same_prompts(inputs.data, asking)


def _tokenizer_warnings(
    inputs: Inputs, examples: Sequence[Example], files: RunFiles, model: PreTrainedModel
) -> Iterator[str]:
    """Yields warnings if another tokenizer would split the examples differently from the run's.

    It compares the checkpoint's tokenizer.json, and the tokenizer that AutoTokenizer will load from
    the export. For some types of model, AutoTokenizer overrides what the files say.
    """
    ours = inputs.tokenizer
    checkpoint = inputs.model.checkpoint
    with timer("comparing the tokenizers"):
        texts = texts_of(examples, ours)
        with suppress(UserError):  # the spec may name a tokenizer since the checkpoint's is damaged
            theirs = tokenizer_in_file(checkpoint) if checkpoint else None
            if theirs:
                yield from difference(ours, theirs, texts, "the checkpoint's tokenizer.json")
        yield from differences(ours, texts, files.tokenizer, model.config)


def _write_origin(inputs: Inputs, checkpoint: str, files: RunFiles, model: PreTrainedModel) -> None:
    """Copies the files of the checkpoint that an export will need.

    An adapter's run needs no extra tensors, because its base has them all.
    """
    draft = inputs.draft
    # The checkpoint's tokenizer files are left out if the run uses another tokenizer.
    with_tokenizer = not draft.traits.has_sequences or inputs.tokenizer.name_or_path == checkpoint
    keep_origin(
        checkpoint,
        files,
        None if draft.adapter else model,
        inputs.warnings.append,
        with_tokenizer=with_tokenizer,
    )


def _write_hub_weights(checkpoint: str, files: RunFiles) -> None:
    """Records where members can download the first weights, if the checkpoint is on the hub."""
    if Path(checkpoint).is_dir():
        return
    folder = checkpoint_folder(checkpoint)
    paths = {f"base/{name}": folder / name for name in weight_files(folder)}
    weights = HubWeights(
        source=HubSource(repository=checkpoint, revision=folder.name),
        files=tuple(
            RunFile(name=name, num_bytes=path.stat().st_size, sha256=sha256_of(path))
            for name, path in paths.items()
        ),
    )
    (files.root / HUB_WEIGHTS_FILE).write_text(weights.model_dump_json(), encoding="utf-8")


def _list_files(draft: RunSpec, files: RunFiles) -> tuple[RunFile, ...]:
    """Lists the files beside the base. The owner's sample is left out if members bring own data."""
    paths = [path for path in sorted(files.root.rglob("*")) if path.is_file()]
    paths = [path for path in paths if files.base not in path.parents]
    if draft.data.source == "own":
        record = files.root / OWN_CONVENTIONS_FILE
        paths = [path for path in paths if path.parent != files.data and path != record]
    return describe_files(paths, files)


def _source_of(checkpoint: str, folder: Path) -> HubSource:
    """Returns a checkpoint's source. Its folder in the hub's cache is named after its revision."""
    return HubSource(repository=checkpoint, revision=folder.name)


def _file_on(hub: HubSource, name: str) -> RunFile:
    """Describes a file of weights on the hub, whose ETag is its SHA-256."""
    found = get_hf_file_metadata(hf_hub_url(hub.repository, name, revision=hub.revision))
    return RunFile(name=f"base/{name}", num_bytes=found.size or 0, sha256=found.etag or "")
