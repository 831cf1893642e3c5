"""Tells whether the error that ends a learner comes from a lack of memory."""

from p2pdiloco.errors import P2PDilocoError, TooLittleMemoryError
from p2pdiloco.models.hardware.accelerators import is_out_of_memory


def lacks_memory(error: BaseException | None) -> bool:
    """Returns whether this error, or an error that caused it, means that memory ran out.

    Our own errors are judged by their type only, because their text may quote a file name or a
    user's data.
    """
    if not isinstance(error, Exception):
        return False
    if isinstance(error, P2PDilocoError):
        return isinstance(error, TooLittleMemoryError) or lacks_memory(error.__cause__)
    return is_out_of_memory(error)
