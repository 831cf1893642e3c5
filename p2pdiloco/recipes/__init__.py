"""The settings that new runs get.

`current.py` has a recipe for each kind of run, from which `resolve.py` fills in the keys that a
draft leaves out. `sameness.py` decides whether a draft describes an existing run.
"""

lazy from p2pdiloco.recipes.advice import draft_warnings, learning_rate_warning, merge_rule_warning
lazy from p2pdiloco.recipes.drafts import fine_tuning, for_images, for_rl
lazy from p2pdiloco.recipes.resolve import with_defaults

__all__ = [
    "draft_warnings",
    "fine_tuning",
    "for_images",
    "for_rl",
    "learning_rate_warning",
    "merge_rule_warning",
    "with_defaults",
]
