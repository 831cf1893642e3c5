"""Limits on input, and the errors for unusable files and rows."""

from p2pdiloco.errors import UserError

CHUNK_BYTES = 1 << 18
"""The size of the chunks in which files are read. The first chunk decides a file's format."""

ROW_CHARACTERS_MAX = 1 << 24
"""The most characters in a row, which is held in memory whole. This is four times the King James
Bible."""

PICTURE_BYTES_MAX = 1 << 26
"""The largest picture file, or row with embedded pictures. A photo is far smaller."""

NESTING_MAX = 64
"""The most levels of lists and objects in a row. The JSON schema of a tool has about ten."""

COLUMNS_MAX = 5000
"""The most columns in a row. A large survey has about a thousand."""

NAMES_REMEMBERED = 2 * COLUMNS_MAX
"""The size of a cache of what columns' names mean. With it, a table's names are judged once."""

FILES_MAX = 150_000
"""The most files in a folder or pattern, not counting pictures, which come one to a file. The IMDB
reviews, at one to a file, are 100,000."""

TOO_LARGE = f"a row has more than {ROW_CHARACTERS_MAX:,} characters; split it, or save it as text"
TOO_DEEP = f"a row is nested more than {NESTING_MAX} levels deep"
ACCEPT_BAD_ROWS = (
    "correct or remove them, or accept their loss with --skip-bad-rows (in a run's file, as for "
    "`check` and `bootstrap`: skip_bad_rows = true under [data])"
)


class NotDataError(UserError):
    """A file holds no training data.

    Such a file is skipped if it was found in a folder, and refused if the spec names it.
    If it is a table, `num_rows` were seen. `sample_bytes` is their size, if more rows may follow.
    """

    def __init__(self, place: str, cause: str, num_rows: int = 0, sample_bytes: int = 0) -> None:
        super().__init__(f"{place}: {cause}")
        self.cause = cause
        self.num_rows = num_rows
        self.sample_bytes = sample_bytes


class EmptyFileError(NotDataError):
    """A file holds nothing at all to read, which no setting of a run can change."""


class TooManyError(UserError):
    """The data has too many files or columns. Even a sample of it is refused."""


class RowError(ValueError):
    """A row cannot be used. The message is the cause, without the place."""

    subject = ""
    """The part of the row that is at fault, such as a picture's name. A report groups rows by their
    cause, so it shows the subject with the place instead."""


class RowTooLargeError(RowError):
    """A row is longer than `ROW_CHARACTERS_MAX`."""


class NothingToLearnError(RowError):
    """A row is marked as not to be learnt. Such a row does not count as a fault of its file."""
