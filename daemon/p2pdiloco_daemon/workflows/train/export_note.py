"""The note in the bootstrap peer's directory that records the last export of `train`."""

from pydantic import BaseModel


class ExportNote(BaseModel, frozen=True):
    """A record of which model was exported last, and to which folder.

    The note is written before the export starts, because the export's process may go on and finish
    after `train` has been killed.
    """

    path: str
    """The absolute path of the export's folder."""
    merges: tuple[int, int]
    """The number of the last rollback that the model follows, and the model's number of merges."""
    tokens: int
    """The model's merged tokens, which tell apart two lineages with the same number of merges."""
    is_done: bool = True
    """False until the model is written, and has also reached Ollama and the hub if it was to."""
