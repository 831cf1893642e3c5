"""The keys of [data] that a member may set for its own files, as `data.KEY=VALUE`."""

from argparse import ArgumentTypeError

COLUMN_KEYS = (
    *("prompt_column", "completion_column", "chosen_column", "rejected_column"),
    *("text_column", "messages_column", "image_column", "label_column"),
)
ROW_KEYS = (
    "split",
    "split_column",
    "label_means",
    "answer_numbers",
    "nan_is_text",
    "skip_bad_rows",
)
"""The keys that settle a doubt about certain rows. Those of the run do not apply to a member's."""
OTHER_KEYS = ("header", "encoding", "system", "question", "labelled", "class_names", "max_tokens")


def checked_setting(text: str) -> str:
    """Returns the text, or raises ArgumentTypeError unless it sets one of those keys."""
    allowed = [f"data.{key}" for key in (*COLUMN_KEYS, *ROW_KEYS, *OTHER_KEYS)]
    key, _, value = text.partition("=")
    if key not in allowed:
        raise ArgumentTypeError(f"a member can set {', '.join(allowed)}, got {key!r}")
    if not value:
        raise ArgumentTypeError(f"{key} needs a value")
    return text
