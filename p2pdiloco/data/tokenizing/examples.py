"""Tokenizes records (documents and conversations) into examples, lazily and in file order.

Each task has an `Encoder`, and this module has two of them. `ChatEncoder` makes an example of each
of a conversation's sequences, cut to the sequence length, whose targets are the answers.
`TextEncoder` learns every token, and cuts a long document into several examples. The task `chat`
uses the subclass in `splitting_encoder.py`, which can also join sequences and split a conversation.

An encoder first divides the records into pieces, which is cheap, and then tokenizes those in
batches. What it skips or cuts off is noted in the `DataReport`.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate, chain, pairwise, repeat
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.long_chats import shortened
from p2pdiloco.data.chat.reasoning import REASONING_KEYS, reasoning_of
from p2pdiloco.data.chat.rendering import (
    NO_REASONING,
    ChatTemplate,
    LeftOutChatError,
    RenderedChat,
    UnusableChatError,
    from_first_question,
)
from p2pdiloco.data.chat.sequences import ChatSequence, ChatSequencer
from p2pdiloco.data.classes import count_answer
from p2pdiloco.data.records import (
    Change,
    ChatPiece,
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
from p2pdiloco.data.tokenizing.caching_tokenizer import CachingTokenizer, TokenizedText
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

SPARE_TOKENS = 64
"""The extra tokens that are made before a cut and then discarded, because the last tokens may
differ from those of the whole text."""

UNKNOWN_SAMPLE_TOKENS = 100_000
"""The number of tokens after which mostly unknown data is refused without reading the rest."""

_WORD_ENDS = (re.compile(r"(?s).*\w(?= \w)"), re.compile(r"(?s).*[^\W_](?=[\n,.;\u3002\uff0c])"))
"""Patterns that match up to the last end of a word, best first: one before a blank and another
word, or one before a line break or punctuation (also Chinese), for text without blanks."""
_CHOSEN_ONLY = Omission(
    'the rejected answers of preference pairs (--task dpo, or task = "dpo", learns from both)'
)
_MARKED_EXCHANGES = Omission(
    'answers that are marked not to be learnt, with their questions (task = "chat" keeps both as '
    "context)"
)
_UNKNOWN_TEXT = "some text becomes the tokenizer's unknown token"
_TEXT_KEYS = (*REASONING_KEYS, "content", "tool_calls")

Tokens = npt.NDArray[np.int64]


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
    """Warns if the `unknown` token is among those `read`, and counts it among those `learnt`."""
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


@dataclass(frozen=True, slots=True)
class TokenizedSequence:
    """A sequence with its tokens. Of a long one, only somewhat more than the length are made."""

    sequence: ChatSequence
    encoding: TokenizedText


class ChatEncoder:
    """Makes examples of conversations, with the assistant's turns as targets."""

    def __init__(
        self, data: DataSpec, tokenizer: PreTrainedTokenizerBase, report: DataReport
    ) -> None:
        self._template = ChatTemplate(tokenizer, report)
        if not tokenizer.is_fast:
            raise UserError(
                "this tokenizer does not tell where its tokens lie in the text, so answers cannot "
                'be found; set data.tokenizer to one with a tokenizer.json, or set task = "text"'
            )
        self._data = data
        self._tokenizer = tokenizer
        self._cache = CachingTokenizer(tokenizer, self._template.ending())
        self._report = report
        self._unknown_id = unknown_id(tokenizer)
        self._space_stripping_ids = {
            i for i, token in tokenizer.added_tokens_decoder.items() if token.rstrip
        }
        """The added tokens that absorb the white space after them."""
        self._limit = f"data.sequence_length = {data.sequence_length} tokens"
        self._num_tokens_needed = data.sequence_length + SPARE_TOKENS
        self._character_limits = [self._num_tokens_needed * size for size in CHARACTERS_PER_TOKEN]

    def pieces(self, records: Iterable[Record]) -> Iterator[Record]:
        return iter(records)

    def num_characters(self, piece: Record) -> int:
        return num_characters(piece)

    def examples(self, pieces: Iterable[Record]) -> Iterator[Example]:
        for batch in in_batches(self._rendered(pieces), lambda pair: len(pair[1].text)):
            encodings = self._long_enough([chat.text for _, chat in batch])
            for (whole, chat), encoding in zip(batch, encodings, strict=True):
                try:
                    examples = self._examples_of(whole, chat, encoding)
                except UnusableChatError as error:
                    self._skip(error, whole)
                    continue
                for example in examples:
                    # The later pieces of a chat follow its first one in any case.
                    follows = isinstance(example, ChatPiece) and example.opening is None
                    yield example if follows else with_group_keys(example, whole)

    def _long_enough(self, texts: list[str]) -> list[TokenizedText]:
        """Tokenizes the start of each text, and more of it if that fills no sequence."""
        encodings = self._cache.encode([text[: self._character_limits[0]] for text in texts])
        for index, text in enumerate(texts):
            for cut, longer in pairwise(self._character_limits):
                if len(text) > cut and len(encodings[index]) < self._num_tokens_needed:
                    [encodings[index]] = self._cache.encode([text[:longer]])
        return encodings

    def _rendered(self, records: Iterable[Record]) -> Iterator[tuple[Conversation, RenderedChat]]:
        """Yields each conversation with its rendering, and reports the unusable records."""
        for record in records:
            self._report.num_characters += num_characters(record)
            if record.rejected:
                self._report.note([_CHOSEN_ONLY], record.origin)
            if isinstance(record, Conversation):
                try:
                    yield self._with_rendering(record)
                except UnusableChatError as error:
                    self._skip(error, record)
            else:
                cause = 'plain text in a chat task (task = "text" learns text and conversations)'
                self._skip(LeftOutChatError(cause), record)

    def _with_rendering(self, whole: Conversation) -> tuple[Conversation, RenderedChat]:
        """Returns the chat without an opening that the template refuses, and its rendering."""
        start = self._shortened(whole)
        chat = self._template.render(start)
        lacks_opening = len(chat.conversation.messages) < len(start.messages)
        return from_first_question(whole) if lacks_opening else whole, chat

    def _shortened(self, whole: Conversation) -> Conversation:
        return shortened(whole, self._num_tokens_needed, self._character_limits[-1])

    def _is_long(self, text: str, encoding: TokenizedText) -> bool:
        has_more_tokens = len(encoding) > self._data.sequence_length
        return has_more_tokens or len(text) > self._character_limits[-1]

    def _skip(self, error: UnusableChatError, record: Record) -> None:
        self._report.num_characters_lost += num_characters(record)
        # A long document arrives in several records, but is reported once.
        if isinstance(record, Conversation) or record.is_first:
            report_unusable(error, record, self._report)

    def _examples_of(
        self, whole: Conversation, chat: RenderedChat, encoding: TokenizedText
    ) -> Sequence[Example]:
        """Returns a chat's examples, cut to the sequence length, or raises UnusableChatError.

        `chat` and `encoding` may cover only the start of the `whole` conversation.
        """
        return self._truncated(chat, encoding, self._sequences_within_length(chat, encoding))

    def _sequences_within_length(
        self, chat: RenderedChat, encoding: TokenizedText
    ) -> list[TokenizedSequence]:
        """Returns the chat's sequences, perhaps without the answers that begin too late."""
        length = self._data.sequence_length
        end = encoding.end_of(length) if len(encoding) > length else None
        return self._sequences(chat, encoding, end)

    def _sequences(
        self, chat: RenderedChat, encoding: TokenizedText | None = None, end: int | None = None
    ) -> list[TokenizedSequence]:
        """Returns the chat's sequences with their tokens. `encoding` is that of its text."""
        written = self._sequencer.sequences(chat, end)
        sequences = [self._as_read(each, chat.conversation) for each in written]
        texts = [each.text for each in sequences]
        if encoding is not None and texts == [chat.text]:
            return [TokenizedSequence(sequences[0], encoding)]
        return list(map(TokenizedSequence, sequences, self._long_enough(texts), strict=False))

    def _truncated(
        self, chat: RenderedChat, encoding: TokenizedText, sequences: list[TokenizedSequence]
    ) -> list[Example]:
        """Cuts each sequence to the length, and returns those that keep a target.

        It also adds the chat's warnings, lost characters and answer to the report.
        """
        texts = [
            (chat.text, encoding),
            *((each.sequence.text, each.encoding) for each in sequences),
        ]
        too_long = [pair for pair in texts if self._is_long(*pair)]
        longest = max(too_long, key=lambda pair: len(pair[0]), default=None)
        if longest:
            size = num_characters(chat.conversation)
            self._report.note_long(_estimated_tokens(*longest), size)
        if longest and self._data.long_rows == "skip":
            raise LeftOutChatError(f"longer than {self._limit}")
        length = self._data.sequence_length
        examples = []
        for each in sequences:
            tokens = each.encoding.ids[:length].astype(np.int64)
            example = self._new_example(each.sequence, tokens, self._mask(each, length))
            if example.num_targets:
                self._count_unknown(example, chat.conversation.origin)
                examples.append(example)
        if not examples:
            raise LeftOutChatError(
                f"no answer within {self._limit}" if longest else "no answer to learn"
            )
        if longest:
            self._note_truncation(*longest, size, chat.conversation.origin)
        count_answer(chat.conversation, self._report.answers)
        return examples

    def _note_truncation(self, text: str, encoding: TokenizedText, size: int, origin: str) -> None:
        """Notes that a text is cut, and counts that share of `size` characters as lost."""
        self._report.note([Omission(f"the ends of rows beyond {self._limit}")], origin)
        num_kept = encoding.end_of(min(len(encoding), self._data.sequence_length) - 1)
        share_lost = 1 - num_kept / len(text)
        self._report.num_characters_lost += round(share_lost * size)

    def _count_unknown(self, example: Example, origin: str) -> None:
        # The template's own tokens would dilute the share of unknown ones.
        learnt = example.tokens[example.is_target][:-1]
        count_unknown(self._unknown_id, example.tokens, learnt, origin, self._report)

    @cached_property
    def _sequencer(self) -> ChatSequencer:
        return ChatSequencer(self._template, self._report)

    def _as_read(self, sequence: ChatSequence, conversation: Conversation) -> ChatSequence:
        """Returns the sequence as the model reads it. An override may raise UnusableChatError."""
        return sequence

    def _new_example(
        self, sequence: ChatSequence, tokens: Tokens, is_target: npt.NDArray[np.bool_]
    ) -> Example:
        """Builds the example from a sequence's first tokens.

        An override may raise UnusableChatError.
        """
        return Example(tokens, is_target)

    def _mask(
        self, tokenized: TokenizedSequence, length: int | None = None
    ) -> npt.NDArray[np.bool_]:
        """Returns which of the first `length` tokens are targets: all that overlap an answer.

        The very first token is never a target, since nothing precedes it.
        """
        ids = tokenized.encoding.ids
        starts, ends = tokenized.encoding.offsets[:length].T
        is_target = np.zeros(len(starts), np.bool_)
        for start, end in tokenized.sequence.spans:
            first = int(ends.searchsorted(start, "right"))
            if first == len(starts):
                break
            overlap = tokenized.sequence.text[start : ends[first]]
            if ids[first] in self._space_stripping_ids and not overlap.strip():
                first += 1  # This role token has absorbed the white space that follows it.
            stop = starts.searchsorted(end)
            is_target[max(first, 1) : stop] = True
        return is_target


def _estimated_tokens(text: str, encoding: TokenizedText) -> int:
    """Returns about how many tokens a text has, of which only the start may be tokenized."""
    num_tokenized = encoding.end_of(-1) if len(encoding) else 0
    return len(encoding) * len(text) // max(1, num_tokenized)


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

    def pieces(self, records: Iterable[Record]) -> Iterator[tuple[str, Document]]:
        """Yields the documents in chunks, each paired with the text that precedes it."""
        documents = _as_documents(records, self._template, self._report, warn=self._is_guessed)
        return _chunks(documents)

    def num_characters(self, piece: tuple[str, Document]) -> int:
        return len(piece[1].text)

    def examples(self, pieces: Iterable[tuple[str, Document]]) -> Iterator[Example]:
        """Yields examples of at most the sequence length, which are cut between characters."""
        is_target = np.ones(self._length, np.bool_)
        is_target.flags.writeable = False
        rest: Tokens = np.empty(0, np.int64)
        for document, new in self._encoded(pieces):
            tokens = np.concatenate([rest, new]) if len(rest) else new
            start = 0
            while start + self._length < len(tokens):
                end = start + self._length
                if tokens.item(end) in self._continuation_ids:
                    end = self._character_start(tokens, end)
                yield Continued(tokens[start:end], is_target[: end - start])
                start = end
            rest = tokens[start:]
            if document.is_last and len(rest):
                yield Example(rest, is_target[: len(rest)])
                rest = rest[:0]
        if len(rest):
            yield Continued(rest, is_target[: len(rest)])

    def _character_start(self, tokens: Tokens, end: int) -> int:
        """Moves a cut at `end` back to the first token of its UTF-8 character, if that is near."""
        # A character has at most four bytes, so it begins at most three tokens earlier.
        for index in range(end - 1, end - 4, -1):
            if tokens.item(index) not in self._continuation_ids:
                return index
        return end

    def _encoded(self, chunks: Iterable[tuple[str, Document]]) -> Iterator[tuple[Document, Tokens]]:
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


def _chunks(documents: Iterable[Document]) -> Iterator[tuple[str, Document]]:
    """Cuts documents into chunks, if possible where no token spans the cut.

    Yields pairs of a chunk's context, which is the text just before it, and the chunk.
    """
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
    """Adds an empty last piece to each document that breaks off, as happens in a damaged file."""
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
            report.note([_CHOSEN_ONLY], record.origin)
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
