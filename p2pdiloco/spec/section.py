"""What all tables of the run spec have in common."""

import json
from typing import Annotated, Any, TypeAlias

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, JsonValue


def _finite(table: dict[str, JsonValue]) -> dict[str, JsonValue]:
    """Checks the nested numbers, which pydantic's `allow_inf_nan` does not reach."""
    try:
        json.dumps(table, allow_nan=False)
    except ValueError:
        raise ValueError("numbers must be finite, got NaN or infinity") from None
    return table


ModelConfig: TypeAlias = Annotated[dict[str, JsonValue], AfterValidator(_finite)]


def added(default: object, **bounds: Any) -> Any:
    """A key that 0.1.0 does not know. It is written only where it differs from its default, so that
    older nodes can join a run that does not use it."""
    return Field(default=default, exclude_if=lambda value: value == default, **bounds)


class Section(BaseModel):
    """One table of the spec: frozen, no unknown keys, no conversions ("3" is not 3), no NaN."""

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        strict=True,
        allow_inf_nan=False,
        use_attribute_docstrings=True,  # `p2pdiloco new` writes them as the file's comments
    )
