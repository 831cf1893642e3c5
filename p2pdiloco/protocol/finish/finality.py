"""Decides whether a node's model is the run's final one, for running and for stopped nodes."""

from collections.abc import Mapping, Sequence
from typing import Any


def is_final_model(*, is_agreed: bool, is_confirmed: bool, is_partner_missing: bool) -> bool:
    """Returns whether the model is agreed, and no missing node may hold another.

    The word of the owner's node alone is enough only while no partner is missing, because it may
    have been offline itself. A confirmation by another node is always enough.
    """
    return is_agreed and (is_confirmed or not is_partner_missing)


def is_saved_model_final(saved: Mapping[str, Any], digests: Sequence[str]) -> bool:
    """Applies `is_final_model` to the result of `Node.save`, for the model with these heads.

    A node that has stopped hears nobody, so every partner that it has saved is missing.
    """
    confirmed = saved.get("confirmed")
    agreed = saved.get("agreed")
    return is_final_model(
        is_agreed=agreed == list(digests),
        is_confirmed=confirmed == list(digests),
        is_partner_missing=bool(saved.get("partners")),
    )
