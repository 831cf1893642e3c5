"""Tokenizes records (documents and conversations) into examples, lazily and in file order.

Each task has an `Encoder`. It first divides the records into *pieces*, its units of work, which is
cheap. It then tokenizes those in batches. What it skips or cuts off is noted in the `DataReport`.

This module has what the encoders share, and `TextEncoder`, which learns every token. A long text
passes through that encoder in three forms:

1. The reader delivers it as several `Document`s, whose `is_first` and `is_last` mark its ends.
2. Those are joined, and cut anew between words into *chunks*, which are this encoder's pieces.
3. The chunks' tokens are joined, and cut into examples of the sequence length.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import accumulate, chain, repeat
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.reasoning import REASONING_KEYS, reasoning_of
from p2pdiloco.data.chat.rendering import (
    NO_REASONING,
    ChatTemplate,
    LeftOutChatError,
    UnusableChatError,
)
from p2pdiloco.data.classes import count_answer
from p2pdiloco.data.records import (
    Change,
    ChatText,
    Conversation,
    DataReport,
    Document,
    Example,
    Omission,
    Record,
)
from p2pdiloco.data.row_shapes.pair_rows import NO_PROMPT
from p2pdiloco.data.sharding.groups import group_keys
from p2pdiloco.data.sharding.row_formats import Continued, end_of_document_id
from p2pdiloco.data.tokenizing.caching_tokenizer import CachingTokenizer
from p2pdiloco.data.tokenizing.tokenizer import (
    continuation_ids,
    is_byte_tokenizer,
    surrounding_ids,
    unknown_id,
)
from p2pdiloco.errors import UserError
from p2pdiloco.registry import TaskName, load
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.task import task_traits

BATCH_CHARACTERS = 1 << 18
"""The characters at which a batch for the tokenizer is full. The tokenizer needs a few hundred
bytes of memory for each character."""

BATCH_ROWS = 1000
"""The most rows in one call of the tokenizer, which matters if the rows are short."""

CHUNK_CHARACTERS = 1 << 14
"""A long document is tokenized in chunks of this size, which the tokenizer's threads share."""

CONTEXT_CHARACTERS = 32
"""The characters before a chunk that are tokenized with it, so that the tokenizer does not treat
the chunk as the beginning of a text."""

CHARACTERS_PER_TOKEN = (8, 16, 32, 64)
"""Increasing limits on how much of a long conversation is tokenized, in characters for each token
that is needed. The first limit that yields a full sequence is used."""

UNKNOWN_SAMPLE_TOKENS = 100_000
"""The number of tokens after which mostly unknown data is refused without reading the rest."""

_WORD_ENDS = (re.compile(r"(?s).*\w(?= \w)"), re.compile(r"(?s).*[^\W_](?=[\n,.;\u3002\uff0c])"))
"""Patterns that match up to the last end of a word, best first: one before a blank and another
word, or one before a line break or punctuation (also Chinese), for text without blanks."""
CHOSEN_ONLY = Omission(
    'the rejected answers of preference pairs (--task dpo, or task = "dpo", learns from both)'
)
_MARKED_EXCHANGES = Omission(
    'answers that are marked not to be learnt, with their questions (task = "chat" keeps both as '
    "context)"
)
_UNKNOWN_TEXT = "some text becomes the tokenizer's unknown token"
_TEXT_KEYS = (*REASONING_KEYS, "content", "tool_calls")

Tokens = npt.NDArray[np.int64]

_TextPiece = tuple[str, Document]
"""A chunk's context, which is the text just before it, and then the chunk."""


def to_examples(
    records: Iterator[Record],
    data: DataSpec,
    task: TaskName | None,
    tokenizer: PreTrainedTokenizerBase,
    report: DataReport,
) -> tuple[TaskName, Iterator[Example]]:
    """Returns the task, and an iterator over the examples of the records.

    If `task` is None, the kind of record that has the most text in the first batch decides it. The
    iterator raises UserError if no record is usable.
    """
    from_one_source = zip(repeat(0), records)
    task, encoder, numbered = choose_encoder(from_one_source, data, task, tokenizer, report)
    pieces = encoder.pieces(record for _, record in numbered)
    return task, nonempty(checked(encoder.examples(pieces), report), report)


class Encoder[Piece](Protocol):
    """Makes a task's examples from records.

    The constructor takes the `DataSpec`, the tokenizer and a `DataReport`.
    """

    def pieces(self, records: Iterable[Record]) -> Iterator[Piece]:
        """Turns records into the pieces to tokenize. This is cheap, so a resumed job repeats it."""

    def num_characters(self, piece: Piece) -> int: ...

    def examples(self, pieces: Iterable[Piece]) -> Iterator[Example]:
        """Tokenizes pieces into examples.

        The caller may divide the pieces in any way among calls, and among copies of this process.
        A result may therefore depend on no earlier call. `preparation.py` adds up their reports.
        """


def choose_encoder(
    records: Iterator[tuple[int, Record]],
    data: DataSpec,
    task: TaskName | None,
    tokenizer: PreTrainedTokenizerBase,
    report: DataReport,
) -> tuple[TaskName, Encoder[Any], Iterator[tuple[int, Record]]]:
    """Returns the task, its encoder, and an iterator that still has all the numbered `records`.

    A task of None is guessed as in `to_examples`.

    The number beside each record is the index of its source, and is only passed through.
    """
    if task is None:
        head = next(in_batches(records, lambda item: num_characters(item[1])), [])
        task = guess_task([record for _, record in head])
        records = chain(head, records)
        if not task_traits(task).marks_answers:
            return task, TextEncoder(data, tokenizer, report, is_guessed=True), records
    path = task_traits(task).encoder
    assert path, f"{task} is not made of text"
    return task, load(path)(data, tokenizer, report), records


def guess_task(records: list[Record]) -> TaskName:
    """Returns "chat" if most of the records' text is in conversations, and otherwise "text"."""
    in_chats = sum(num_characters(each) for each in records if isinstance(each, Conversation))
    total = sum(num_characters(each) for each in records)
    return "chat" if 2 * in_chats > total else "text"


def nonempty(examples: Iterator[Example], report: DataReport) -> Iterator[Example]:
    """Returns the examples, as an iterator that raises UserError if there is none."""
    return chain(_require_first(examples, report), examples)


def checked(examples: Iterable[Example], report: DataReport) -> Iterator[Example]:
    """Yields the examples, and raises UserError if most of the data is unusable in one way."""
    for example in examples:
        if report.num_text_tokens >= UNKNOWN_SAMPLE_TOKENS:
            _require_mostly_known(report)
        yield example
    _require_prompts(report)
    _require_mostly_known(report)


def count_unknown(
    unknown: int | None, read: Tokens, learnt: Tokens, origin: str, report: DataReport
) -> None:
    """Counts an example's `learnt` tokens in the report, and how many of them are unknown.

    `unknown` is the id of the tokenizer's unknown token. The report gets a warning if that occurs
    among the tokens that the model has `read`.
    """
    report.num_text_tokens += len(learnt)
    if unknown is not None and np.count_nonzero(read == unknown):
        report.warn(_UNKNOWN_TEXT, origin)
        report.num_unknown_tokens += int(np.count_nonzero(learnt == unknown))


def report_unusable(error: UnusableChatError, record: Record, report: DataReport) -> None:
    """Notes that a record is skipped, and whether it is a bad row."""
    skip = report.skip if isinstance(error, LeftOutChatError) else report.skip_bad_row
    skip(str(error), record.origin)


def with_group_keys(example: Example, record: Record) -> Example:
    """Returns the example with its record's group keys, so that groups are held out whole."""
    keys = group_keys(record) if isinstance(record, Conversation) else b""
    return replace(example, group_keys=keys) if keys else example


class TextEncoder:
    """Makes one example of each document, or several of a long one. All tokens are targets.

    A conversation is rendered and learnt whole. That gets a warning if the task `is_guessed`, since
    the owner has then not asked for it.
    """

    def __init__(
        self,
        data: DataSpec,
        tokenizer: PreTrainedTokenizerBase,
        report: DataReport,
        *,
        is_guessed: bool = False,
    ) -> None:
        self._length = data.sequence_length
        self._is_guessed = is_guessed
        self._template = ChatTemplate(tokenizer, report) if tokenizer.chat_template else None
        self._cache = CachingTokenizer(tokenizer)
        self._report = report
        self._is_bytes = is_byte_tokenizer(tokenizer)
        self._unknown_id = unknown_id(tokenizer)
        self._end_id = end_of_document_id(tokenizer)
        self._start_ids, _ = surrounding_ids(tokenizer)
        self._continuation_ids = continuation_ids(tokenizer)
        """The tokens that begin inside a UTF-8 character, before which no example should end."""

    def pieces(self, records: Iterable[Record]) -> Iterator[_TextPiece]:
        """Yields the documents in chunks, each paired with its context."""
        documents = _as_documents(records, self._template, self._report, warn=self._is_guessed)
        return _chunks(documents)

    def num_characters(self, piece: _TextPiece) -> int:
        _, chunk = piece
        return len(chunk.text)

    def examples(self, pieces: Iterable[_TextPiece]) -> Iterator[Example]:
        """Yields examples of at most the sequence length, which are cut between characters.

        Only the example that ends a text is a plain `Example`. The others have the type
        `Continued`, which tells the writer of shards to put no separator after them.
        """
        is_target = np.ones(self._length, np.bool_)
        is_target.flags.writeable = False
        rest: Tokens = np.empty(0, np.int64)
        for chunk, chunk_tokens in self._encoded(pieces):
            tokens = np.concatenate([rest, chunk_tokens]) if len(rest) else chunk_tokens
            start = 0
            while start + self._length < len(tokens):
                end = start + self._length
                if tokens.item(end) in self._continuation_ids:
                    end = self._character_start(tokens, end)
                yield Continued(tokens[start:end], is_target[: end - start])
                start = end
            rest = tokens[start:]
            if chunk.is_last and len(rest):
                yield Example(rest, is_target[: len(rest)])
                rest = rest[:0]
        if len(rest):  # The text's next chunk comes with another call.
            yield Continued(rest, is_target[: len(rest)])

    def _character_start(self, tokens: Tokens, end: int) -> int:
        """Moves a cut at `end` back to the first token of its UTF-8 character, if that is near."""
        # A character has at most four bytes, so it begins at most three tokens earlier.
        for index in range(end - 1, end - 4, -1):
            if tokens.item(index) not in self._continuation_ids:
                return index
        return end

    def _encoded(self, chunks: Iterable[_TextPiece]) -> Iterator[tuple[Document, Tokens]]:
        """Yields each chunk with its tokens, including a document's start and end tokens."""
        if self._is_bytes:
            for _, chunk in chunks:
                yield chunk, np.frombuffer(chunk.text.encode(), np.uint8).astype(np.int64)
            return
        for batch in in_batches(chunks, self.num_characters):
            encoded = self._encode([context + chunk.text for context, chunk in batch])
            for (context, chunk), with_context in zip(batch, encoded, strict=True):
                ids = self._without_context(context, with_context, chunk.text)
                own = np.array(ids, np.int64)
                count_unknown(self._unknown_id, own, own, chunk.origin, self._report)
                yield chunk, np.array(self._with_special_tokens(chunk, ids), np.int64)

    def _encode(self, texts: list[str]) -> list[list[int]]:
        return [each.ids.tolist() for each in self._cache.encode(texts)]

    def _without_context(self, context: str, ids: list[int], text: str) -> list[int]:
        """Removes the tokens of `context` from the start of `ids`.

        If a token spans both the context and the text, `text` is tokenized on its own instead.
        """
        context_ids = self._encode([context])[0] if context else []
        if ids[: len(context_ids)] == context_ids:
            return ids[len(context_ids) :]
        return self._encode([text])[0]

    def _with_special_tokens(self, chunk: Document, ids: list[int]) -> list[int]:
        """Adds the start tokens to a document's first chunk, and the end token to its last."""
        is_chat = isinstance(chunk, ChatText)
        if chunk.is_first and not is_chat and ids[: len(self._start_ids)] != self._start_ids:
            ids = self._start_ids + ids
        last = ids[-3:] if is_chat else ids[-1:]  # Templates write white space after the end token.
        if chunk.is_last and self._end_id is not None and self._end_id not in last:
            ids = [*ids, self._end_id]
        return ids


def _chunks(documents: Iterable[Document]) -> Iterator[_TextPiece]:
    """Cuts texts into chunks, if possible where no token spans the cut."""
    context = ""
    rest = ""
    for document in _terminated(documents):
        text = rest + document.text
        start = 0
        while len(text) - start > 2 * CHUNK_CHARACTERS:
            end = _chunk_end(text, start)
            # Only a document's first chunk has no context.
            chunk = replace(document, text=text[start:end], is_first=not context, is_last=False)
            yield context, chunk
            context = chunk.text[-CONTEXT_CHARACTERS:]
            start = end
        rest = text[start:]
        if document.is_last and rest:
            yield context, type(document)(rest, document.origin, is_first=not context)
            context = ""
            rest = ""


def _chunk_end(text: str, start: int) -> int:
    """Returns where the chunk that begins at `start` ends, which is after a word if possible."""
    limit = start + CHUNK_CHARACTERS
    for pattern in _WORD_ENDS:
        match = pattern.match(text, start, limit)
        if match:
            return match.end()
    return limit


def _terminated(documents: Iterable[Document]) -> Iterator[Document]:
    """Adds an empty last `Document` to each text that breaks off, as in a damaged file."""
    ending: list[Document] = []
    for document in documents:
        if document.is_first:
            yield from ending
        yield document
        ending = [] if document.is_last else [Document("", document.origin, is_first=False)]
    yield from ending


def _as_documents(
    records: Iterable[Record], template: ChatTemplate | None, report: DataReport, *, warn: bool
) -> Iterator[Document]:
    """Yields the records as documents, and renders conversations as text for that.

    With `warn`, the report says that conversations are learnt whole.
    """
    for record in records:
        if record.rejected:
            report.note([CHOSEN_ONLY], record.origin)
        if isinstance(record, Document):
            yield record
            continue
        if warn:
            what = 'a conversation among plain text is learnt whole (task = "chat" learns answers)'
            report.note([Change(what)], record.origin)
        if record.marked_turns:
            record = _without_marked_exchanges(record)
            report.note([_MARKED_EXCHANGES], record.origin)
            if not any(message["role"] == "assistant" for message in record.messages):
                continue
        count_answer(record, report.answers)
        if template is None:
            yield Document(_plain_text(record), record.origin)
            continue
        try:
            chat = template.render_whole(record)
        except UnusableChatError as error:
            report_unusable(error, record, report)
            continue
        if not all(reasoning_of(message) in chat.text for message in chat.conversation.messages):
            report.note([NO_REASONING], record.origin)
        yield ChatText(chat.text, record.origin)


def _without_marked_exchanges(chat: Conversation) -> Conversation:
    """Removes each question whose answers are marked not to be learnt, with those answers.

    Plain text has no mask, so they cannot stay as context.
    """
    # A message's exchange is numbered by the questions up to and including that message.
    numbers = list(accumulate(message["role"] == "user" for message in chat.messages))
    marked = {numbers[index] for index in chat.marked_turns}
    messages = [
        message
        for number, message in zip(numbers, chat.messages, strict=True)
        if number not in marked or message["role"] == "system"
    ]
    return Conversation(messages, chat.origin, chat.tools, rejected=chat.rejected)


def _plain_text(conversation: Conversation) -> str:
    """Joins the tools and the messages of a conversation with blank lines, without a template."""
    messages = conversation.messages
    values = [message[key] for message in messages for key in _TEXT_KEYS if key in message]
    parts = filter(None, [conversation.tools, *values])
    return "\n\n".join(
        [part if isinstance(part, str) else json.dumps(part, ensure_ascii=False) for part in parts]
    )


def num_characters(record: Record) -> int:
    return len(record.text if isinstance(record, Document) else _plain_text(record))


def in_batches[Item](items: Iterable[Item], size: Callable[[Item], int]) -> Iterator[list[Item]]:
    """Groups items into batches that end at `BATCH_CHARACTERS` or `BATCH_ROWS`."""
    batch: list[Item] = []
    total = 0
    for item in items:
        batch.append(item)
        total += size(item)
        if total >= BATCH_CHARACTERS or len(batch) == BATCH_ROWS:
            yield batch
            batch = []
            total = 0
    if batch:
        yield batch


def _require_mostly_known(report: DataReport) -> None:
    """Raises UserError if more than half of the tokens so far are unknown."""
    if 2 * report.num_unknown_tokens > report.num_text_tokens:
        # A report that already had too many kinds of warnings has counted this one as "other".
        note = report.warnings.get(_UNKNOWN_TEXT) or report.warnings["other"]
        share = report.num_unknown_tokens / report.num_text_tokens
        raise UserError(
            f"the tokenizer turns {share:.0%} of the data into its unknown token, first in "
            f"{note.places[0]}; use a model or a data.tokenizer that covers the data's language"
        )


def _require_prompts(report: DataReport) -> None:
    """Raises UserError if most rows are preference pairs without a prompt.

    The answers of the other pairs then only happen to begin alike, and have no prompt either.
    """
    skipped = report.skipped.items()
    counts = {cause: note.count for cause, note in skipped if cause.startswith(NO_PROMPT)}
    total = sum(counts.values())
    if 2 * total > report.num_rows:
        cause = max(counts, key=counts.__getitem__)
        raise UserError(f"in {total:,} of the {report.num_rows:,} rows read, {cause}")


def _require_first(examples: Iterator[Example], report: DataReport) -> Iterator[Example]:
    """Takes and yields only the first example. If there is none, a UserError lists the causes."""
    first = next(examples, None)
    if first is None:
        causes = DataReport(skipped=report.skipped).lines() or ["it is empty"]
        lines = ["nothing in the data can be trained on:", *causes]
        raise UserError("\n  ".join(lines))
    yield first
