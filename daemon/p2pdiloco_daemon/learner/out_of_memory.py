"""Tells whether the error that ends a learner comes from a lack of memory."""

from p2pdiloco.errors import P2PDilocoError, TooLittleMemoryError
from p2pdiloco.models.accelerators import is_out_of_memory


def lacks_memory(error: BaseException | None) -> bool:
    """Whether the error, or one that has caused it, says that memory has run out.

    Our own errors count by their type, since their text may quote a file's name or a user's data.
    """
    if not isinstance(error, Exception):
        return False
    if isinstance(error, P2PDilocoError):
        return isinstance(error, TooLittleMemoryError) or lacks_memory(error.__cause__)
    return is_out_of_memory(error)
