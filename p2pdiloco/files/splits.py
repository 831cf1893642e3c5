"""The names of a dataset's splits, as files, folders, sheets, keys of JSON and cells have them.

These names decide which data a spec means, so they cannot change. Where a reader trains on data
although `is_for_evaluation` holds for its name, it warns.
"""

import re

TRAINING_SPLITS = ("train", "training")

EVALUATION_SPLITS = ("validation", "val", "valid", "dev", "eval", "test")
"""The usual names of the splits that are not trained on. The earlier ones are preferred for
validation."""

USUAL_SPLITS = (*EVALUATION_SPLITS, "train")
"""The keys by which a JSON file is divided into splits."""

IMAGE_EVALUATION_SPLITS = (*EVALUATION_SPLITS, "testing")
"""Of these splits of labelled images, the first that the data has is held out."""

_TRAINING = re.compile(rf"(?<![a-z])({'|'.join(TRAINING_SPLITS)})(set|data|split|val)?(?![a-z])")
_EVALUATION = re.compile(
    rf"(?<![a-z])({'|'.join(IMAGE_EVALUATION_SPLITS)}|validate|devel|evaluation|h[eo]ld[-_ ]?out)"
    r"(set|data|split)?(?![a-z])"
)


def is_for_training(name: str) -> bool:
    """Returns whether a name suggests training data, as `train.jsonl` and `trainset` do."""
    return bool(_TRAINING.search(name.lower()))


def is_for_evaluation(name: str) -> bool:
    """Returns whether a name suggests evaluation data, as `test.jsonl` and `myDevSet` do."""
    words = re.sub("(?<=[a-z])(?=[A-Z])", " ", name)
    return not name.endswith(".py") and any(_EVALUATION.search(n.lower()) for n in (name, words))
