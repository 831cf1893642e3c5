"""The task `chat`: predict the assistant's turns of conversations.

The template is applied and the answers are marked when the shards are made (`data/chat.py`), so
steps and scores are those of text with fewer targets.
"""

from p2pdiloco.data.chat import end_of_turn_ids
from p2pdiloco.tasks.text import TextTask


class ChatTask(TextTask):
    """Its export stops at the end of a turn, even if the checkpoint did not."""

    def end_tokens(self) -> list[int]:
        return [*super().end_tokens(), *end_of_turn_ids(self.tokenizer)]
