"""Decides whether a draft describes a run that already exists, as a file or as a signed spec.

A draft need not repeat every value of that run. However, if the owner gave a key earlier and has
now dropped it, the draft asks for that key's default again.
"""

from collections.abc import Callable, Collection
from contextlib import suppress

from p2pdiloco.errors import UserError
from p2pdiloco.recipes.resolve import given_in, settings_of, with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import differences


def run_changes(
    earlier: RunSpec,
    wanted: RunSpec,
    *,
    given_earlier: Collection[str] = (),
    is_open: Callable[[str], bool] = lambda _key: False,
) -> list[str]:
    """Returns a sentence for each difference that makes `wanted` another run than `earlier`.

    The list is empty if the two are the same run. `is_open` selects the keys for which `wanted`
    accepts any value, unless they were `given_earlier`. A signed run also keeps its own values for
    the keys that a recipe fills in.
    """
    if earlier.genesis:
        sentences = changes_to_signed(earlier, _resolved_for(earlier, wanted, given_earlier))
    else:
        sentences = differences(with_defaults(earlier), with_defaults(wanted), ("it has", "now"))
    by_key = {sentence.partition(":")[0]: sentence for sentence in sentences}
    changes = [text for key, text in by_key.items() if key in given_earlier or not is_open(key)]
    if not earlier.genesis and bool(earlier.adapter) != bool(wanted.adapter):
        changes.append("it has an adapter" if earlier.adapter else "it has no adapter")
    # Naming the default text column changes no value, but says that the other columns are unused.
    newly_named = wanted.data.model_fields_set - earlier.data.model_fields_set
    if not (earlier.genesis or changes) and "text_column" in newly_named:
        changes.append("it names no text column")
    return changes


def changes_to_signed(run: RunSpec, resolved: RunSpec) -> list[str]:
    """Returns a sentence for each key in which a `resolved` draft differs from a signed run."""
    as_if_signed = resolved.model_copy(update={"genesis": run.genesis})
    return differences(run, as_if_signed, ("the run", "the file"))


def _resolved_for(run: RunSpec, draft: RunSpec, given_earlier: Collection[str]) -> RunSpec:
    """Fills in the draft with the signed run's values.

    It uses the recipe's values instead if the owner has dropped a key whose default differs from
    the run's value, or if the run's values do not fit the draft's own keys.
    """
    dropped = set(given_earlier) - given_in(draft).keys()
    if draft.sync.wait_for != run.sync.wait_for:  # A signed run keeps its own `wait_for`.
        sync = draft.sync.model_copy(update={"wait_for": run.sync.wait_for})
        draft = draft.model_copy(update={"sync": sync})
    resolved = with_defaults(draft)
    if all(settings_of(resolved).get(key) == settings_of(run).get(key) for key in dropped):
        with suppress(UserError):  # The draft's own keys may conflict with the run's values.
            return with_defaults(draft, run)
    return resolved
