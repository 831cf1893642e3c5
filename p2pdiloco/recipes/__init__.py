"""The settings that new runs get.

The defaults of the spec itself never change, since signed runs rely on them.
"""

from p2pdiloco.recipes.advice import draft_warnings, learning_rate_warning, merge_rule_warning
from p2pdiloco.recipes.drafts import fine_tuning, for_images, for_rl
from p2pdiloco.recipes.resolve import with_defaults

__all__ = [
    "draft_warnings",
    "fine_tuning",
    "for_images",
    "for_rl",
    "learning_rate_warning",
    "merge_rule_warning",
    "with_defaults",
]
