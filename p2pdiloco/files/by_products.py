"""Finds files in a data folder that are not training data: models, logs and workbooks."""

import re
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from itertools import takewhile
from pathlib import PurePath

from p2pdiloco.files.splits import without_evaluation_files

MODEL = "a model's file or folder; name a file itself to train on it"
LOG = "a log or a trainer's output; name it to train on it"
WORKBOOK = "a workbook among other data, which may be its export; name it to train on it"
MAY_BE_DATA = (LOG, WORKBOOK)
"""The reasons that apply to files which the user may have meant as training data after all."""

_MARKS_A_MODEL = re.compile(
    r".*\.(safetensors|gguf)|(pytorch|adapter)_model.*\.bin|modelfile|training_args\.bin"
    r"|(adapter_config|tokenizer(_config)?|trainer_state)\.json"
)
_OF_A_MODEL = re.compile(
    rf"{_MARKS_A_MODEL.pattern}|checkpoint-\d+|merges\.txt|.*\.(jinja|tiktoken)|tokenizer\.model"
    r"|(config|generation_config|vocab|added_tokens|special_tokens_map|.*\.index)\.json"
)
_LOG = re.compile(
    r"wandb|mlruns|runs|(lightning_)?logs|tensorboard|.*\.log(\.\d+)?|(nohup|slurm-\d+)\.out"
    r"|((train(er|ing)?|running)[-_])?log\.txt|train(er|ing)?[-_]log\.\w+|logging\.jsonl"
    r"|(all|train|eval)_results\.json|generated_predictions\.\w+"
)
_NO_DATA = {".toml", ".png", ".jpg", ".jpeg", ".pdf"}


def by_products(
    files: Sequence[PurePath], names_in: Callable[[PurePath], Iterable[str]]
) -> dict[PurePath, tuple[str, PurePath]]:
    """Maps each file to leave out to the reason, and to the file or folder whose name shows it.

    The names of the folders that contain all the files are ignored. Logs and workbooks are kept if
    there is no other data to train on. `names_in` lists the names in a folder.
    """
    levels = zip(*(file.parts[:-1] for file in files), strict=False)
    # `depth` counts the folders that all files share. `below` has each file with its other folders.
    depth = len(list(takewhile(lambda names: len(set(names)) == 1, levels)))
    below = {f: [f, *f.parents[: len(f.parts) - depth - 1]] for f in files}
    holds_model = cache(lambda p: any(_MARKS_A_MODEL.fullmatch(n.lower()) for n in names_in(p)))
    for_training = without_evaluation_files(files)

    def is_model(place: PurePath, file: PurePath) -> bool:
        if _OF_A_MODEL.fullmatch(place.name.lower()):
            return True
        return place != file and holds_model(place)

    def is_log(place: PurePath, _file: PurePath) -> bool:
        return bool(_LOG.fullmatch(place.name.lower()))

    def is_workbook(place: PurePath, file: PurePath) -> bool:
        return place == file and file.suffix.lower() in (".xlsx", ".xlsm")

    found: dict[PurePath, tuple[str, PurePath]] = {}
    kinds = {MODEL: is_model, LOG: is_log, WORKBOOK: is_workbook}
    for cause, matches in kinds.items():
        places = ((f, p) for f in files if f not in found for p in below[f] if matches(p, f))
        more = {file: (cause, place) for file, place in places}
        remaining = (file for file in for_training if file not in found and file not in more)
        has_other_data = any(file.suffix.lower() not in _NO_DATA for file in remaining)
        if matches is is_model or has_other_data:
            found |= more
    return found
