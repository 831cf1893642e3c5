"""The note in the owner's directory that records the last export of `train`."""

from pydantic import BaseModel


class ExportNote(BaseModel, frozen=True):
    """A record of which model was exported last, and to which folder.

    It is written before the export starts too, so that the leftovers of a kill can be found.
    """

    path: str
    """The absolute path of the export's folder."""
    merges: tuple[int, int]
    """The number of the run's last rollback, and the number of merges of its final model."""
    tokens: int
    """The final model's tokens, which tell apart two lineages with the same number of merges."""
    is_earlier: bool | None = None
    """Whether the folder has an earlier model that was better, or None if that is not known."""
    is_written: bool = True
    """False until the folder has the whole of this model."""
    is_done: bool = True
    """False until the model is chosen for good, and has reached Ollama and the hub if it was to."""
    card_written_ns: int | None = None
    """The modification time of the folder's card. While it holds, the folder is as we left it."""
