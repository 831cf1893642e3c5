"""The base class and field types of the run spec's tables."""

import json
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, JsonValue, ValidationInfo

from p2pdiloco.registry import CODECS, MERGE_RULES, OPTIMIZERS

AWAITS_RECIPE = "awaits recipe"
"""The validation context of a draft whose missing keys a recipe will fill in."""

Share = Annotated[float, Field(ge=0, lt=1)]
CodecName = Annotated[str, AfterValidator(CODECS.checked), Field(examples=[*CODECS])]
MergeRuleName = Annotated[str, AfterValidator(MERGE_RULES.checked), Field(examples=[*MERGE_RULES])]
OptimizerName = Annotated[str, AfterValidator(OPTIMIZERS.checked), Field(examples=[*OPTIMIZERS])]


def _finite(table: dict[str, JsonValue]) -> dict[str, JsonValue]:
    """Rejects NaN and infinity in nested values, which pydantic's `allow_inf_nan` misses."""
    try:
        json.dumps(table, allow_nan=False)
    except ValueError:
        raise ValueError("numbers must be finite, got NaN or infinity") from None
    return table


JsonTable = Annotated[dict[str, JsonValue], AfterValidator(_finite)]
ModelConfig = JsonTable


class Section(BaseModel):
    """One table of the spec: frozen, no unknown keys, no conversions ("3" is not 3), no NaN."""

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        strict=True,
        allow_inf_nan=False,
        use_attribute_docstrings=True,  # `p2pdiloco new` writes them as the file's comments
    )

    def is_final(self, info: ValidationInfo, *keys: str) -> bool:
        """Returns whether no recipe will change these keys, so that a validator may check them."""
        return info.context != AWAITS_RECIPE or self.model_fields_set.issuperset(keys)
