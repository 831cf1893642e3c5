"""Inspects the model that `--model` names, from its config and the names of its files.

It may be the result of an earlier training: an output folder or an adapter. A LoRA adapter becomes
the initial weights of the new run's adapter, so members get the same base from the hub as before.
Any other adapter is to be merged into a copy of its base, and so is LoRA with `--adapter none`.
"""

import json
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models import earlier
from p2pdiloco.models.gguf_names import IS_GGUF, has_only_gguf, hint_for_missing
from p2pdiloco.recipes.current import width_in
from p2pdiloco.spec.files import sha256_of
from p2pdiloco_daemon.owner.drafting.facts import Merge, ModelFacts
from p2pdiloco_daemon.owner.drafting.locations import checkpoint_of, hub_name_in, seen_from
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.system.imports import import_failure
from p2pdiloco_daemon.system.libraries import quiet_libraries

LISTING_TIMEOUT_S = 5.0
"""How long a draft waits for the hub's list of a model's files, without which it can be made."""


def inspect_model(options: DraftOptions, base: Path, *, must_settle: bool) -> ModelFacts | None:
    """Returns the facts about `--model` for a spec file in `base`, or None for a new model.

    Raises UserError if the model cannot be trained, and with `must_settle` if it cannot be read.
    """
    model = options.model
    if model is None:
        return None
    notes = []
    places = [model]
    below = earlier.model_below(Path(os.path.expanduser(model)))
    if below:
        notes.append(f"the model in {model} is taken to be {below}; --model names another")
        model = str(below)
        places.insert(0, model)
    tokenizer = next(filter(_has_tokenizer, places), None)
    if _is_adapter(model):
        facts = _inspect_adapter(model, tokenizer, options, base, must_settle)
    else:
        facts = inspect_checkpoint(model, base, must_settle=must_settle)
        if tokenizer and tokenizer != model:
            facts = replace(facts, tokenizer=checkpoint_of(tokenizer, base))
    return replace(facts, notes=(*notes, *facts.notes))


def inspect_checkpoint(model: str, base: Path | None, *, must_settle: bool) -> ModelFacts:
    """Works like `inspect_model` for a whole checkpoint. It warns if the width is unknown."""
    checkpoint = checkpoint_of(model, base)
    source = os.path.expanduser(checkpoint_of(model, None))
    if has_only_gguf(_file_names(source)):
        raise UserError(f"--model {model} {IS_GGUF}")
    hint = None
    try:
        config = read_config(source)
        problem = "names no width"
    except Exception as error:  # whichever HTTP library the hub client uses
        if import_failure(error):
            raise
        # transformers fails in the same way, and that error has the advice of the check.
        config = _whole_config(source) if must_settle else {}
        problem = f"cannot be read ({one_line(error)})"
        hint = None if os.path.isdir(source) else hint_for_missing(source)
    if width_in(config) is None:
        print(
            f"warning: config.json of {model} {problem}, so the file leaves inner.learning_rate "
            "open; it is chosen for the model when the run is checked",
            file=sys.stderr,
        )
    if hint:
        print(hint, file=sys.stderr)
    return ModelFacts(name=model, checkpoint=checkpoint, config=config)


def read_config(source: str) -> Mapping[str, object]:
    """Returns the config of a folder or of a model on the hub, whose cache needs no network.

    Raises whatever the hub client raises, OSError or ValueError.
    """
    path = Path(source, "config.json")
    if not os.path.isdir(source):
        from huggingface_hub import hf_hub_download  # imported late: most commands do without

        path = Path(hf_hub_download(source, "config.json"))
    config = json.loads(path.read_bytes())
    if not isinstance(config, dict):
        raise ValueError("it is no JSON object")
    if "text_config" in config and width_in(config) is None:  # It omits its defaults.
        return _whole_config(str(path.parent))
    return config


def _inspect_adapter(
    model: str, tokenizer: str | None, options: DraftOptions, base: Path, must_settle: bool
) -> ModelFacts:
    """Returns the facts about an adapter's base, and how the run starts from the adapter."""
    folder = earlier.adapter_folder(checkpoint_of(model, None))
    checkpoint = options.base or earlier.base_of(folder)
    lora = earlier.as_lora(folder)
    facts = inspect_checkpoint(checkpoint, base, must_settle=must_settle)
    if earlier.has_tokenizer(folder):
        tokenizer = model
    if lora and options.adapter != "none":
        note = (
            f"the run continues training the adapter {model}, on its base {checkpoint}; it may "
            "forget what --data does not repeat"
        )
        return replace(
            facts,
            adapter=lora.model_copy(update={"start": checkpoint_of(model, base)}),
            tokenizer=checkpoint_of(tokenizer, base) if tokenizer else None,
            notes=(note,),
        )
    merged = base / _merged_name(folder)
    return replace(
        facts,
        checkpoint=seen_from(base, str(merged)),
        merge=Merge(folder, checkpoint, checkpoint_of(tokenizer or checkpoint, None), merged),
        notes=(f"the run starts from {merged}, which is {model} merged into {checkpoint}",),
    )


def _has_tokenizer(folder: str) -> bool:
    return earlier.has_tokenizer(Path(os.path.expanduser(folder)))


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


def _file_names(source: str) -> list[str]:
    """Returns the names of a model's files, or none if the hub does not tell them."""
    if os.path.isdir(source):
        return [path.name for path in Path(source).glob("*")]
    from huggingface_hub import model_info  # imported late: most commands do without

    with suppress(Exception):  # whichever HTTP library the hub client uses
        files = model_info(source, timeout=LISTING_TIMEOUT_S).siblings
        return [file.rfilename for file in files or ()]
    return []


def _whole_config(source: str) -> Mapping[str, object]:
    """Returns the config as transformers completes it. Raises UserError."""
    quiet_libraries()
    from p2pdiloco.models import checkpoint  # imported late: torch takes seconds

    return dict(checkpoint.read_config(source).to_dict())
