"""The models to score: runs, exported folders, adapters, names on the hub, and their bases.

A model is a `Checkpoint` together with a `Change` that is applied to it, such as adding an adapter
or setting a run's weights. Several models can thus share one loaded checkpoint.
"""

import logging
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from huggingface_hub import snapshot_download
from transformers import PreTrainedModel, PreTrainedTokenizerBase
from transformers.utils import cached_file

from p2pdiloco.data.chat.prompt_defaults import defaults_in, with_defaults
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.export.card import base_on_card
from p2pdiloco.export.conventions import private_system_message
from p2pdiloco.export.origin import Origin
from p2pdiloco.models import earlier
from p2pdiloco.models.checkpoint import (
    download,
    load_checkpoint,
    load_config,
    loading,
    max_positions,
)
from p2pdiloco.models.earlier_weights import with_adapter
from p2pdiloco.models.frozen_base.four_bit import is_4bit
from p2pdiloco.models.frozen_base.frozen_experts import adapt_by_tokens
from p2pdiloco.models.hardware.accelerators import avoiding_fp16
from p2pdiloco.models.memory.fit import USABLE_SHARE
from p2pdiloco.models.run_model import rebuild_model, set_weights
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import GenesisSpec
from p2pdiloco.spec.files import listed
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.owner.preflight.model_placement import (
    ModelPlacement,
    free_bytes_on,
    load_to_evaluate,
    place_for_evaluation,
)
from p2pdiloco_daemon.storage.local_runs import LocalPeer, LocalRun
from p2pdiloco_daemon.workflows.export.checkpoint import require_model_files
from p2pdiloco_daemon.workflows.export.generate import place_model, tokenizer_source
from p2pdiloco_daemon.workflows.export.sample_memory import needed_bytes, run_of
from p2pdiloco_daemon.workflows.export.saved_models import base_model, result_of

logger = logging.getLogger(__name__)

type Change = Callable[[PreTrainedModel], AbstractContextManager[object]]
"""A context manager within which a loaded checkpoint is the model to score."""


@dataclass(frozen=True)
class Checkpoint:
    """Weights that take long to load. Checkpoints with the same `key` are equal."""

    key: Hashable
    load: Callable[[str], PreTrainedModel] = field(compare=False)
    """Loads the model, given the value of `--device`."""


@dataclass(frozen=True, eq=False)
class Candidate:
    """A model to score, which is not loaded yet."""

    name: str
    tokenizer: PreTrainedTokenizerBase
    """The tokenizer, whose chat template writes prompts as in the model's training."""
    num_positions: int | None
    """The most tokens that the model can take, if it has such a limit."""
    checkpoint: Checkpoint
    applied: Change = nullcontext
    tasks: Sequence[Task] = ()
    """The task of each run on this machine that has trained the model, the newest run first."""
    base: Candidate | None = None
    """The model before its training, if that is known. It is asked with the same prompts."""


def of_run(name: str, tasks: Sequence[Task], source: LocalPeer, run: LocalRun) -> Candidate:
    """Returns the result of `run`, as the peer `source` has it. Raises UserError.

    `tasks` has the task of `run` first, and then those of the runs that it has continued.
    """
    task = tasks[0]
    spec = task.spec
    if spec.model.module or not spec.traits.generates_text:
        raise UserError(
            f"`eval` scores language models on text and chats, and the run {name} has the task "
            f"{spec.task_name}; `export` gives its held-out score"
        )
    require_model_files(spec, task.files)
    anchors = result_of(spec, source, run)
    tokenizer = task.asking_tokenizer
    if system := private_system_message(spec, task.conventions):
        tokenizer = with_defaults(tokenizer, replace(defaults_in(tokenizer), system=system))
    repository = Origin(spec, task.files).repository
    base_name = repository or Path(spec.model.checkpoint or "").name
    if spec.adapter:
        folder = str(task.files.base)
        weights = (each for each in listed(spec, "base/") if each.name.endswith(".safetensors"))
        key = tuple(each.sha256 for each in weights)
        frozen = Checkpoint(key, partial(_load, folder, genesis=spec.genesis))
        base = Candidate(base_name, tokenizer, _num_positions(folder), frozen)
        applied = partial(_with_run_adapter, task, anchors)
        return replace(base, name=name, applied=applied, tasks=tasks, base=base)
    whole = Checkpoint(run.id, partial(_load_whole, task))
    # Only a pretrained model has seen positions beyond the run's sequence length.
    length = tokenizer.model_max_length if spec.model.checkpoint else spec.data.sequence_length
    model = Candidate(name, tokenizer, length, whole, partial(_with_weights, task, anchors), tasks)
    if not spec.model.checkpoint:
        return model
    if source.is_node:  # A member does not keep the initial weights.
        return replace(model, base=_base_on_hub(repository, model))
    untrained = partial(_with_weights, task, base_model(spec, source.directory))
    return replace(model, base=replace(model, name=base_name, applied=untrained, tasks=()))


def of_model(name: str, source: str) -> Candidate:
    """Returns the model or the adapter in a folder or on the hub. Raises UserError."""
    with loading(source):
        is_adapter = cached_file(
            source, earlier.ADAPTER_CONFIG, _raise_exceptions_for_missing_entries=False
        )
    if is_adapter:
        return _of_adapter(name, earlier.adapter_folder(source))
    num_positions = _num_positions(source)
    model = Candidate(name, load_tokenizer(source), num_positions, _checkpoint_in(source))
    return replace(model, base=_base_on_hub(base_on_card(Path(source)), model))


def _of_adapter(name: str, folder: Path) -> Candidate:
    source = earlier.base_of(folder)
    base_name = source
    revision = earlier.adapter_config(folder).get("revision")
    if revision and not Path(source).is_dir():
        with loading(source):
            wanted = ["*config.json", "model*.safetensors*"]
            source = snapshot_download(source, revision=revision, allow_patterns=wanted)
    tokenizer = load_tokenizer(tokenizer_source(folder))
    frozen = _checkpoint_in(source)
    base = Candidate(base_name, tokenizer, _num_positions(source), frozen)
    if earlier.as_lora(folder) is None:  # Loading it may change the base for good, as PiSSA does.
        frozen = replace(frozen, key=folder)
    applied = partial(_with_saved_adapter, folder)
    return replace(base, name=name, checkpoint=frozen, applied=applied, base=base)


def _base_on_hub(repository: str | None, model: Candidate) -> Candidate | None:
    """Returns the model's base, or None with a warning if the hub does not give it."""
    if repository is None:
        return None
    try:
        num_positions = _num_positions(repository)
    except UserError as error:
        logger.warning("warning: the base of %s is not scored: %s", model.name, one_line(error))
        return None
    checkpoint = Checkpoint(repository, partial(_load, repository))
    return Candidate(repository, model.tokenizer, num_positions, checkpoint)


def _checkpoint_in(source: str) -> Checkpoint:
    return Checkpoint(download(source).resolve(), partial(_load, source))


def _num_positions(source: str) -> int | None:
    return max_positions(load_config(source))


def _load(source: str, device: str, genesis: GenesisSpec | None = None) -> PreTrainedModel:
    """Loads a frozen model. It uses float32 if that fits, so that rounding sways no score."""
    config = load_config(source)
    placement = place_model(config, 0, device) or ModelPlacement("cpu", "bf16")
    exact = replace(placement, precision="float32")
    room_bytes = USABLE_SHARE * free_bytes_on(placement.device)
    if not is_4bit(config) and needed_bytes(run_of(config), 0, exact) <= room_bytes:
        placement = exact
    with avoiding_fp16():
        model = load_checkpoint(source, placement.precision, placement.device, genesis=genesis)
    model.requires_grad_(False)
    return model


def _load_whole(task: Task, device: str) -> PreTrainedModel:
    return load_to_evaluate(task, place_for_evaluation(task.spec, device))


@contextmanager
def _with_weights(task: Task, anchors: Sequence[Vector], model: PreTrainedModel) -> Iterator[None]:
    set_weights(model, task.spec, anchors)
    yield


@contextmanager
def _with_run_adapter(
    task: Task, anchors: Sequence[Vector], base: PreTrainedModel
) -> Iterator[None]:
    adapter = rebuild_model(task.spec, task.files, base=base).adapter
    assert adapter
    set_weights(base, task.spec, anchors)
    yield
    adapter.unload()


@contextmanager
def _with_saved_adapter(folder: Path, base: PreTrainedModel) -> Iterator[None]:
    adapter = with_adapter(base, folder)
    if adapter.active_peft_config.is_prompt_learning:
        raise UserError(f"{folder} is a tuned prompt, and `eval` takes only adapters of weights")
    adapt_by_tokens(base)
    yield
    adapter.unload()
