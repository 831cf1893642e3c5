"""Looks at the rows without tokenizing them, for the decisions that precede the tokenizing."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults
from p2pdiloco.data.chat.row_defaults import ChatTally
from p2pdiloco.data.formats.reservoir import reservoir
from p2pdiloco.data.records import Conversation, DataReport, Record
from p2pdiloco.spec import DataSpec

CHATS_KEPT = 32
"""The chats on which the export's prompts are compared with the examples. They take less than a
second."""


@dataclass(frozen=True, slots=True)
class Overview:
    """What some or all of the rows have shown."""

    defaults: PromptDefaults
    chats: list[Conversation]
    """A uniform sample of the chats."""

    @classmethod
    def of(cls, records: Iterable[Record], tokenizer: PreTrainedTokenizerBase) -> Self:
        """Goes through the records, in bounded memory."""
        tally = ChatTally()
        chats = tally.counted(record for record in records if isinstance(record, Conversation))
        sample = reservoir(chats, lambda chat: (chat, 1), CHATS_KEPT)
        return cls(tally.defaults(tokenizer), sample)

    def needs_all_rows(self, data: DataSpec, report: DataReport) -> bool:
        """Returns whether this start of the data leaves any decision to the other rows."""
        if report.names_splits or report.labels or report.answer_numbers.column:
            return True
        if data.split_column or any(map(report.may_name_splits, report.column_splits)):
            return True
        # Waiting for a whole download is worth its time only if these defaults change later rows.
        changes_rows = self.defaults.system or self.defaults.thinking.is_off
        return bool(self.chats and (changes_rows or not data.dataset))
