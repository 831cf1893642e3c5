"""The one place where transformers or peft makes a model, so that it runs installed code only."""

from pathlib import Path
from typing import Any

from transformers import PretrainedConfig

BUILT_IN_CODE = {
    "trust_remote_code": False,
    "attn_implementation": None,
    "experts_implementation": None,
}
"""transformers chooses among its own kernels. A config may name others, which a member lacks or
which would be downloaded."""


def load_model(kind: Any, source: PretrainedConfig | Path | str | None, **options: object) -> Any:
    """Returns a model of the class `kind`, without code from a checkpoint or kernels from the hub.

    A config as `source` gives new weights. Anything else goes to `from_pretrained`, which uses the
    hub's kernels unless it is told not to.
    """
    if isinstance(source, PretrainedConfig):
        return kind.from_config(source, **BUILT_IN_CODE, **options)
    return kind.from_pretrained(source, use_kernels=False, **BUILT_IN_CODE, **options)
