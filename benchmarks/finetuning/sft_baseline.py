"""The examples of one of our runs, in the form that `trl.SFTTrainer` takes."""

from collections.abc import Iterable

import numpy as np

from p2pdiloco.data.records import Example


def labelled_rows(examples: Iterable[Example]) -> list[dict[str, list[int]]]:
    return [
        {"input_ids": e.tokens.tolist(), "labels": np.where(e.is_target, e.tokens, -100).tolist()}
        for e in examples
    ]
