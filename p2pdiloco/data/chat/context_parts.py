"""Locates the parts of a rendered answer that are marked not to be learnt."""

from collections.abc import Iterator, Sequence

from p2pdiloco.data.chat.reasoning import THINK_TAG
from p2pdiloco.data.records import Piece, Span


def context_spans(
    text: str, within: Span, pieces: Sequence[Piece], reasoning: str
) -> list[Span] | None:
    """Returns the spans of `text` that hold the unlearnt pieces, or None if a piece is not found.

    The search runs backwards from the end of `within`, where the answer's content ends. It allows
    for a template that trims the pieces, rewrites the tags of a think block, or omits the
    reasoning.
    """
    first, cursor = within
    spans: list[Span] = []
    precedes_context = False
    for fragment, is_learnt in reversed(list(_fragments(pieces))):
        stripped = fragment.strip()
        start = text.rfind(stripped, first, cursor)
        if start < 0:
            if THINK_TAG.fullmatch(stripped) or stripped in reasoning:
                continue
            return None
        cursor = start
        if not is_learnt:
            end = start + len(stripped)
            trailing_blanks = fragment[len(fragment.rstrip()) :]
            if text.startswith(trailing_blanks, end):
                end += len(trailing_blanks)
            while start > first and text[start - 1] == " ":  # Spaces join the next word's token.
                start -= 1
            if precedes_context:  # Neighbouring unlearnt fragments make one span.
                _, end = spans.pop()
            spans.append((start, end))
        precedes_context = not is_learnt
    return spans[::-1]


def without(spans: Sequence[Span], gaps: Sequence[Span]) -> Iterator[Span]:
    """Yields the parts of `spans` that lie outside the sorted `gaps`."""
    for start, end in spans:
        for gap_start, gap_end in (*gaps, (end, end)):
            if start < min(gap_start, end):
                yield start, min(gap_start, end)
            start = max(start, gap_end)


def _fragments(pieces: Sequence[Piece]) -> Iterator[Piece]:
    """Splits the pieces at think tags, and drops blank fragments."""
    for text, is_learnt in pieces:
        yield from ((part, is_learnt) for part in THINK_TAG.split(text) if part.strip())
