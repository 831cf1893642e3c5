"""The settings that new runs get.

The defaults of the spec itself never change, since signed runs rely on them.

advice       Warns of settings that do not belong together, or are an earlier release's.
drafts       The drafts that commands start from, with the keys that no recipe can know.
inner        The inner optimizer and learning rates that suit a model's width.
kinds        The recipes of `defaults = "0.4"` and "0.3": one function for each kind of run.
legacy       Resolves drafts without the key `defaults`, as 0.3.0 did.
release_0_2  Resolves drafts with `defaults = "0.2"`, as 0.2.0 did.
resolve      Fills in the keys that a draft leaves out, from the recipe of its kind.
"""

from p2pdiloco.recipes.advice import (
    draft_warnings,
    learning_rate_warning,
    merge_rule_warning,
    release_warning,
)
from p2pdiloco.recipes.drafts import fine_tuning, for_images, for_rl
from p2pdiloco.recipes.resolve import with_defaults

__all__ = [
    "draft_warnings",
    "fine_tuning",
    "for_images",
    "for_rl",
    "learning_rate_warning",
    "merge_rule_warning",
    "release_warning",
    "with_defaults",
]
