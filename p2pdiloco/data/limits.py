"""Limits on input, and the errors for unusable files and rows."""

from p2pdiloco.errors import UserError

CHUNK_BYTES = 1 << 18
"""Files are read in chunks of this size, and recognized by the first."""

ROW_CHARACTERS_MAX = 1 << 24
"""A row is held in memory at once. This is four times the King James Bible."""

PICTURE_BYTES_MAX = 1 << 26
"""The size of a picture's file, or of a row with its embedded pictures. A photo has far less."""

NESTING_MAX = 64
"""Levels of lists and objects in a row. The JSON schema of a tool has about ten."""

TOO_LARGE = f"a row has more than {ROW_CHARACTERS_MAX:,} characters; split it, or save it as text"
TOO_DEEP = f"a row is nested more than {NESTING_MAX} levels deep"


class NotDataError(UserError):
    """A file holds no training data. It is skipped in a folder and refused when it is named."""

    def __init__(self, place: str, cause: str) -> None:
        super().__init__(f"{place}: {cause}")
        self.cause = cause


class RowError(ValueError):
    """A row cannot be used. The message is the cause, without the place."""

    subject = ""
    """What in the row is at fault, such as a picture's name. A report groups rows by their cause,
    and therefore shows this with the place."""


class RowTooLargeError(RowError):
    """A row is beyond `ROW_CHARACTERS_MAX`."""


class NothingToLearnError(RowError):
    """A row says itself that it is not to be learnt, which is no fault of its file."""
