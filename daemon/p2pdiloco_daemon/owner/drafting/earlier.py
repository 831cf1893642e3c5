"""Merges an adapter from an earlier training into a copy of its base, from which a run starts."""

from rich.filesize import decimal
from safetensors import SafetensorError

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco_daemon.owner.drafting.facts import Merge
from p2pdiloco_daemon.storage.files import locked_scratch, remove_killed_scratch
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.sensors import free_host_bytes

_UNFINISHED = ".p2pdiloco-merging-"
"""The prefix of the temporary folder in which an adapter is merged into its base model."""


def merge_adapter(merge: Merge) -> None:
    """Writes the merged model, unless it exists.

    Raises UserError if there is too little memory, or if its folder cannot be written.
    """
    merged = merge.merged
    if merged.exists():
        return
    print(f"merging {merge.adapter} into a copy of {merge.base}", flush=True)
    quiet_libraries()
    # imported late: torch takes seconds
    from p2pdiloco.models.checkpoint import load_config
    from p2pdiloco.models.earlier_weights import write_merged
    from p2pdiloco.models.skeleton import meta_model

    config = load_config(merge.base)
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
            precision: Precision = "bf16" if is_half else "float32"
            write_merged(merge.adapter, merge.base, merge.tokenizer, precision, unfinished)
            unfinished.rename(merged)
    except (OSError, SafetensorError) as error:
        raise UserError(
            f"{merged} cannot be written, which takes {decimal(needed)}: {one_line(error)}"
        ) from error
