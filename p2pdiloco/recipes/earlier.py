"""The recipes of `defaults = "0.3"` and `"0.4"`, built from the parts in `kinds.py`.

Existing files rely on these values, so a test compares them with those of the releases.
"""

from p2pdiloco.recipes import kinds
from p2pdiloco.recipes.kinds import Recipe
from p2pdiloco.spec import RunSpec


def recipe_of_0_3(draft: RunSpec) -> Recipe:
    if draft.rl:
        return kinds.of_rl(draft)
    recipe = kinds.of_strategy(draft)
    is_paced = draft.sync.strategy == "quorum" and draft.sync.pacing != "fixed"
    return _paced(recipe) if is_paced else recipe


def recipe_of_0_4(draft: RunSpec) -> Recipe:
    recipe = recipe_of_0_3(draft)
    if draft.sync.strategy != "quorum":
        return recipe
    recipe |= {"sync.rules": "0.4"}
    if draft.rl:
        return recipe | kinds.planned_rl(draft)
    if draft.adapter and recipe["inner.autoscale"]:
        return recipe | kinds.scaled_adapter()
    return recipe


def _paced(base: Recipe) -> Recipe:
    """Returns a recipe for a paced run, whose longer period leaves slack to postpone a merge."""
    return kinds.unscaled(base) | {"sync.inner_steps": 12, "sync.num_fragments": 6}
