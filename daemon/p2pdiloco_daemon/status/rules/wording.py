"""The wording that several rules share."""

import re

ONLY_SERVES = "This node no longer trains. It serves its model until the owner has the final one."
IF_OVER = "If the run is over, this node gets the final model when the owner runs `train --stay`."


def as_sentence(text: str) -> str:
    """Capitalizes the text, ends it with a full stop, and shortens the peer ids in it."""
    text = re.sub(r"(?<![\w/])12D3KooW\w{36}(\w{8})\b", r"…\1", text)
    return f"{text[0].upper()}{text[1:].rstrip('.')}." if text else ""
