"""Resolves a `--model` that an earlier training has produced: an adapter or an output folder.

A LoRA adapter becomes the initial weights of the new run's adapter, so members get the same base
model from the hub as before. Any other adapter is merged into a copy of its base model, and so is a
LoRA adapter with `--adapter none`.
"""

import os
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path

from rich.filesize import decimal
from safetensors import SafetensorError

from p2pdiloco.data.tables.survey import SampleCache
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models import earlier
from p2pdiloco.spec import AdapterSpec, RunSpec
from p2pdiloco.spec.files import sha256_of
from p2pdiloco.spec.traits import task_traits
from p2pdiloco_daemon.owner.drafting.drafts import (
    checkpoint_of,
    data_of,
    hub_name_in,
    suggests_vision,
)
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.owner.drafting.pictures import has_pictures
from p2pdiloco_daemon.storage.files import locked_scratch, remove_killed_scratch
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.memory import free_host_bytes

_UNFINISHED = ".p2pdiloco-merging-"
"""The prefix of the temporary folder in which an adapter is merged into its base model."""


@dataclass(frozen=True, slots=True)
class Start:
    """What a run starts from, once `--model` is resolved."""

    options: DraftOptions
    """The command's options, in which `model` is now a whole checkpoint and not an adapter."""
    notes: list[str] = field(default_factory=list)
    adapter: AdapterSpec | None = None
    """The settings of the LoRA adapter whose training the run continues, if there is one."""
    tokenizer: str | None = None
    """Where the tokenizer is, if it does not come from the checkpoint."""

    def applied_to(self, draft: RunSpec) -> RunSpec:
        """Returns the draft with this adapter and tokenizer, where they are set."""
        data = draft.data.model_copy(update={"tokenizer": self.tokenizer} if self.tokenizer else {})
        return draft.model_copy(update={"adapter": self.adapter or draft.adapter, "data": data})


def find_start(options: DraftOptions, base: Path, cache: SampleCache) -> Start:
    """Resolves `--model` for a spec file in the folder `base`.

    This may write a merged model into `base`. Raises UserError for an adapter that cannot be used.
    """
    model = options.model
    if model is None:
        return Start(options)
    notes = []
    places = [model]
    below = earlier.model_below(Path(os.path.expanduser(model)))
    if below:
        notes.append(f"the model in {model} is taken to be {below}; --model names another")
        model = str(below)
        places.insert(0, model)
    tokenizer = _first_with_tokenizer(places)
    if not _is_adapter(model):
        elsewhere = checkpoint_of(tokenizer, base) if tokenizer and tokenizer != model else None
        return Start(replace(options, model=model), notes, tokenizer=elsewhere)
    traits = task_traits(options.task)
    has_classes = suggests_vision(options.data, None, None) and not has_pictures(options, cache)
    if traits.classifies_images or has_classes:
        raise UserError(f"--model {model} is an adapter; for images, name the merged classifier")
    folder = earlier.adapter_folder(checkpoint_of(model, None))
    checkpoint = earlier.base_of(folder)
    lora = earlier.as_lora(folder)
    if earlier.has_tokenizer(folder):
        tokenizer = model
    if lora and options.adapter != "none":
        notes.append(
            f"the run continues training the adapter {model}, on its base {checkpoint}; it may "
            "forget what --data does not repeat"
        )
        lora = lora.model_copy(update={"start": checkpoint_of(model, base)})
        on_base = replace(options, model=checkpoint, adapter="lora")
        if tokenizer:
            tokenizer = checkpoint_of(tokenizer, base)
        return Start(on_base, notes, lora, tokenizer)
    merged = base / _merged_name(folder)
    if not merged.exists():
        data_of(options.data, base, is_own=options.own_data)  # Report a typo before the merge.
        _merge(folder, checkpoint, checkpoint_of(tokenizer or checkpoint, None), merged)
    notes.append(f"the run starts from {merged}, which is {model} merged into {checkpoint}")
    return Start(replace(options, model=str(merged), adapter=options.adapter or "lora"), notes)


def _first_with_tokenizer(places: list[str]) -> str | None:
    """Returns the first of the folders that contains a tokenizer, or None."""
    for place in places:
        if earlier.has_tokenizer(Path(os.path.expanduser(place))):
            return place
    return None


def _merged_name(folder: Path) -> str:
    """Names the merged copy of the adapter in `folder` after the adapter's content."""
    names = (earlier.ADAPTER_WEIGHTS, earlier.ADAPTER_CONFIG)
    file_digests = " ".join(sha256_of(folder / name) for name in names)
    digest = sha256(file_digests.encode()).hexdigest()
    return f"merged-{digest[:8]}"


def _is_adapter(model: str) -> bool:
    """Returns whether a folder or a name on the hub is an adapter without its base model.

    A model that cannot be read counts as no adapter, and `check` reports the problem.
    """
    folder = Path(os.path.expanduser(model))
    if folder.is_dir():
        has_adapter = (folder / earlier.ADAPTER_CONFIG).exists()
        return has_adapter and not any(folder.glob("model*.safetensors"))
    from huggingface_hub import hf_hub_download  # imported late: most commands do without

    with suppress(Exception):  # whichever HTTP library the hub client uses
        return bool(hf_hub_download(hub_name_in(model) or "", earlier.ADAPTER_CONFIG))
    return False


def _merge(folder: Path, checkpoint: str, tokenizer: str, merged: Path) -> None:
    """Writes the adapter in `folder`, merged into its base `checkpoint`, to the folder `merged`.

    Raises UserError if there is too little memory, or if the folder cannot be written.
    """
    print(f"merging {folder} into a copy of {checkpoint}", flush=True)
    quiet_libraries()
    # imported late: torch takes seconds
    from p2pdiloco.models.checkpoint import load_config
    from p2pdiloco.models.earlier_weights import write_merged
    from p2pdiloco.models.skeleton import meta_model

    config = load_config(checkpoint)
    num_parameters = meta_model(config).num_parameters()
    is_half = getattr(config.dtype, "itemsize", 4) < 4
    needed = num_parameters * (2 if is_half else 4)
    free = free_host_bytes()
    if needed > free:
        raise UserError(
            f"merging needs {decimal(needed)} of memory, and {decimal(free)} are free; run this "
            "command on a larger machine, and name the folder that it writes as --model here"
        )
    try:
        merged.parent.mkdir(parents=True, exist_ok=True)
        remove_killed_scratch(merged.parent, _UNFINISHED)
        with locked_scratch(merged.parent, _UNFINISHED) as unfinished:
            write_merged(
                folder, checkpoint, tokenizer, "bf16" if is_half else "float32", unfinished
            )
            unfinished.rename(merged)
    except (OSError, SafetensorError) as error:
        raise UserError(
            f"{merged} cannot be written, which takes {decimal(needed)}: {one_line(error)}"
        ) from error
