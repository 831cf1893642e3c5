"""Tells whether data that seems to have pictures can be learnt with them, and without them.

A column may name a picture only as a note, such as the scan from which a text was taken.
"""

from pathlib import Path

from p2pdiloco.data.classification.folders import look_like_images
from p2pdiloco.data.image_chat.detection import PictureChoice
from p2pdiloco.data.image_chat.reader import read_picture_chats
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.tables.columns import Keys, names_in, names_under
from p2pdiloco.data.tables.fallback_columns import fallback_columns, with_keys
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.spec import DataSpec

LEAD_ROWS = 32
"""Pictures count as readable once the usable rows lead the others by this many. That is unlikely
in a file of mostly unusable rows, and decodes only a few photos."""

_SIDE_MAX = 64
"""The pictures are thrown away, so they are scaled to a size that is quick to encode."""


def is_usable_as_text(survey: DataSurvey, named: Keys, choice: PictureChoice) -> bool:
    """Returns whether there is something to learn without the pictures and their file names."""
    is_mostly_pictures = look_like_images(survey.data.paths, survey.base)
    if "image_column" in named or "header" in choice.keys or is_mostly_pictures:
        return False
    keys = fallback_columns(survey, named, wants_pairs=False)
    if keys is None:
        return False
    guessed = set(names_in(keys)) - set(names_in(named))
    return guessed.isdisjoint(names_under("image_column", choice.keys))


def why_unreadable(data: DataSpec, base: Path, choice: PictureChoice) -> str | None:
    """Returns why the reader refuses the start of the data with its pictures, or None."""
    report = DataReport()
    chats = read_picture_chats(with_keys(data, choice.keys), base, report, side_max=_SIDE_MAX)
    try:
        for num_usable, _ in enumerate(chats, 1):
            num_skipped = sum(note.count for note in report.skipped.values())
            if num_usable >= num_skipped + LEAD_ROWS:
                break
    except UserError as error:
        return one_line(error)
    return None
