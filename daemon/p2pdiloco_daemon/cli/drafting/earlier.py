"""Resolves a `--model` that is the result of an earlier training.

A LoRA adapter becomes the first weights of the run's own, so members get the same base from the hub
as before. Any other adapter is merged into a copy of its base, as is one under `--adapter none`.
"""

import os
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path

from rich.filesize import decimal
from safetensors import SafetensorError

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models import earlier
from p2pdiloco.spec import AdapterSpec, RunSpec
from p2pdiloco.spec.files import sha256_of
from p2pdiloco.spec.traits import task_traits
from p2pdiloco_daemon.cli.drafting.drafts import (
    checkpoint_of,
    data_of,
    hub_name_in,
    suggests_vision,
)
from p2pdiloco_daemon.cli.drafting.pictures import has_pictures
from p2pdiloco_daemon.cli.options.draft_options import DraftOptions
from p2pdiloco_daemon.storage.files import locked_scratch, remove_killed_scratch
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.memory import free_host_bytes

_UNFINISHED = ".p2pdiloco-merging-"


@dataclass(frozen=True, slots=True)
class Start:
    """The command's options with a whole checkpoint as `--model`, and what the draft lacks then."""

    options: DraftOptions
    notes: list[str] = field(default_factory=list)
    adapter: AdapterSpec | None = None
    tokenizer: str | None = None

    def applied_to(self, draft: RunSpec) -> RunSpec:
        data = draft.data.model_copy(update={"tokenizer": self.tokenizer} if self.tokenizer else {})
        return draft.model_copy(update={"adapter": self.adapter or draft.adapter, "data": data})


def find_start(options: DraftOptions, base: Path) -> Start:
    """Finds what `--model` means for a spec file in the folder `base`. Raises UserError for an
    adapter that cannot be used."""
    if (model := options.model) is None:
        return Start(options)
    notes = []
    places = [model]
    if below := earlier.model_below(Path(os.path.expanduser(model))):
        notes.append(f"the model in {model} is taken to be {below}; --model names another")
        places.insert(0, model := str(below))
    tokenizer = next(
        (p for p in places if earlier.has_tokenizer(Path(os.path.expanduser(p)))), None
    )
    if not _is_adapter(model):
        elsewhere = checkpoint_of(tokenizer, base) if tokenizer and tokenizer != model else None
        return Start(replace(options, model=model), notes, tokenizer=elsewhere)
    traits = task_traits(options.task)
    has_classes = suggests_vision(options.data, None, None) and not has_pictures(options)
    if traits.classifies_images or has_classes:
        raise UserError(f"--model {model} is an adapter; for images, name the merged classifier")
    folder = earlier.adapter_folder(checkpoint_of(model, None))
    checkpoint, lora = earlier.base_of(folder), earlier.as_lora(folder)
    tokenizer = model if earlier.has_tokenizer(folder) else tokenizer
    if lora and options.adapter != "none":
        notes.append(
            f"the run continues training the adapter {model}, on its base {checkpoint}; it may "
            "forget what --data does not repeat"
        )
        lora = lora.model_copy(update={"start": checkpoint_of(model, base)})
        on_base = replace(options, model=checkpoint, adapter="lora")
        return Start(on_base, notes, lora, tokenizer and checkpoint_of(tokenizer, base))
    inputs = [
        sha256_of(folder / name) for name in (earlier.ADAPTER_WEIGHTS, earlier.ADAPTER_CONFIG)
    ]
    merged = base / f"merged-{sha256(' '.join(inputs).encode()).hexdigest()[:8]}"
    if not merged.exists():
        data_of(options.data, base, is_own=options.own_data)  # a typo should not wait for it
        _merge(folder, checkpoint, checkpoint_of(tokenizer or checkpoint, None), merged)
    notes.append(f"the run starts from {merged}, which is {model} merged into {checkpoint}")
    return Start(replace(options, model=str(merged), adapter=options.adapter or "lora"), notes)


def _is_adapter(model: str) -> bool:
    """Whether a folder or a name on the hub is an adapter alone. `check` reports other problems."""
    if (folder := Path(os.path.expanduser(model))).is_dir():
        return (folder / earlier.ADAPTER_CONFIG).exists() and not any(
            folder.glob("model*.safetensors")
        )
    from huggingface_hub import hf_hub_download  # imported late: most commands do without

    with suppress(Exception):  # whichever HTTP library the hub client uses
        return bool(hf_hub_download(hub_name_in(model) or "", earlier.ADAPTER_CONFIG))
    return False


def _merge(folder: Path, checkpoint: str, tokenizer: str, merged: Path) -> None:
    print(f"merging {folder} into a copy of {checkpoint}", flush=True)
    quiet_libraries()
    # imported late: torch takes seconds
    from p2pdiloco.models.checkpoint import load_config
    from p2pdiloco.models.earlier_weights import write_merged
    from p2pdiloco.models.skeleton import meta_model

    size = meta_model(config := load_config(checkpoint)).num_parameters()
    is_half = getattr(config.dtype, "itemsize", 4) < 4
    if (needed := size * (2 if is_half else 4)) > (free := free_host_bytes()):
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
