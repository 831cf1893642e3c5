"""Shows how the data is read, by its first example. `new`, `train` and `join` print these rows."""

from p2pdiloco.data.records import DataReport
from p2pdiloco.display import escaped
from p2pdiloco_daemon.training.preview import Preview

START_CHARACTERS = 140
END_CHARACTERS = 340
"""The parts of a long example that are shown, which fill six lines together. More is shown of its
end, because it may begin with a long system message and a list of tools."""


def reading_rows(preview: Preview, files: DataReport) -> dict[str, str]:
    """Returns by label what the model reads and learns, and what it does not see.

    Where the reader has interpreted the rows, they also say how, and show the whole example.
    """
    rows = {
        "reads": preview.what_is_read(files),
        "learns": preview.what_is_learnt(files),
        "left out": files.left_out_line(),
    }
    if is_interpreted(files):
        rows["changed"] = "; ".join(files.changed)
        if not _is_shown_whole(preview, rows["reads"], rows["learns"]):
            rows["example"] = f'"{_shortened(escaped(preview.whole))}"'
    return {label: text for label, text in rows.items() if text}


def is_interpreted(files: DataReport) -> bool:
    """Returns whether the reader has changed rows, or has left out some of their nested fields."""
    return bool(files.changed or files.unused_fields)


def _is_shown_whole(preview: Preview, reads: str, learns: str) -> bool:
    has_one_answer = preview.whole == preview.prompt + preview.targets
    return (
        has_one_answer and escaped(preview.prompt) in reads and escaped(preview.targets) in learns
    )


def _shortened(text: str) -> str:
    if len(text) <= START_CHARACTERS + END_CHARACTERS:
        return text
    return f"{text[:START_CHARACTERS]} ... {text[-END_CHARACTERS:]}"
