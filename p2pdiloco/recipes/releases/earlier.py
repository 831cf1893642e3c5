"""The recipes of `defaults = "0.3"` to `"0.7"`.

Those up to `"0.6"` are built from the parts in `kinds.py`, and that of `"0.7"` from the current
recipe. Existing files rely on these values, so a test compares them with those of the releases.
"""

from p2pdiloco.recipes import current
from p2pdiloco.recipes.releases import kinds
from p2pdiloco.recipes.releases.kinds import Recipe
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


def recipe_of_0_5(draft: RunSpec) -> Recipe:
    rules = {"sync.rules": "0.5"}
    is_quorum = draft.sync.strategy == "quorum"
    if draft.rl:
        recipe = kinds.of_rl(draft)
        if is_quorum:
            recipe |= kinds.planned_rl(draft)
        return recipe | rules
    adapts_text = draft.adapter and draft.traits.has_sequences
    if not is_quorum:
        # The recipe of 0.5 leaves `sync.rules` at its default for the other strategies.
        recipe = kinds.of_strategy(draft)
        if adapts_text and draft.sync.gossips:
            recipe |= kinds.gossiped_adapter()
        return recipe
    recipe = kinds.of_model(draft) | rules
    if draft.adapter:
        recipe |= kinds.scaled_adapter()
    if adapts_text:
        recipe |= kinds.divided_batch()
    return recipe


def recipe_of_0_6(draft: RunSpec) -> Recipe:
    recipe = recipe_of_0_5(draft)
    if draft.rl or draft.sync.strategy not in ("quorum", "factored"):
        return recipe
    recipe |= {"sync.rules": "0.6"}
    if draft.sync.strategy == "factored":
        return recipe
    adapts_text = draft.adapter and draft.traits.has_sequences
    if adapts_text:
        recipe |= kinds.text_adapter()
    if draft.sync.pacing != "fixed":
        # The run is *paced*: a busy machine may put a merge off by up to `sync.slack_steps`.
        recipe |= kinds.widest_window(recipe["sync.inner_steps"])
    return recipe


def recipe_of_0_7(draft: RunSpec) -> Recipe:
    """Returns the current recipe without the changes that have been made since 0.7.0."""
    recipe = current.recipe_for(draft)
    recipe.pop("data.prefix_trees", None)
    recipe.pop("rl.answer_tokens_max", None)
    if draft.rl:
        recipe["sync.rules"] = "0.5"
    return recipe


def _paced(base: Recipe) -> Recipe:
    """Returns a recipe for a paced run, whose longer period leaves slack to postpone a merge."""
    return kinds.unscaled(base) | {"sync.inner_steps": 12, "sync.num_fragments": 6}
