"""Checks that the exported chat template writes the same prompts as the model sees in training.

For some answers in the run's rows, the tokenizer `asking`, which has the export's template, renders
the prompt that a client would get. A training sequence of that chat must begin with this prompt.
"""

from collections.abc import Iterator, Sequence

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import ChatTemplate, is_empty, try_template
from p2pdiloco.data.formats.reservoir import evenly_spaced, until_full
from p2pdiloco.data.records import Conversation, DataReport, Example
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.errors import UserError
from p2pdiloco.prefixes import shared_length

ANSWERS_TRIED = 8
"""The most answers of one chat that are tried. Each needs all that precedes it to be tokenized."""
TOKENS_TRIED = 200_000
"""No further chat is tried once the sequences have this many tokens."""

CHARACTERS_BEFORE = 60
CHARACTERS_AFTER = 100
"""How much of each text the error shows before and after their first difference."""


def require_same_prompts(preparation: Preparation, asking: PreTrainedTokenizerBase) -> None:
    """Raises UserError if an answer is trained after another prompt than `asking` writes for it.

    Both texts are compared as the tokenizer decodes them. The error shows the first such pair.
    """
    if not preparation.tokenizer.chat_template:
        return
    template = ChatTemplate(preparation.tokenizer, DataReport())
    mismatches = []
    num_answers = 0
    for chat, sequences in until_full(preparation.tried_chats(), _num_tokens, TOKENS_TRIED):
        learnt = [_decoded(each.tokens.tolist(), asking) for each in sequences]
        for prompt in _prompts(template.prepared(chat), asking):
            num_answers += 1
            if not any(text.startswith(prompt) for text in learnt):
                mismatches.append((chat.origin, prompt, learnt))
    if mismatches:
        origin, prompt, learnt = mismatches[0]
        raise UserError(
            f"{len(mismatches):,} of {num_answers:,} answers that were tried would be learnt "
            "behind another prompt than the export gives, so the model would answer worse than "
            f"its loss suggests. In {origin}, {_difference(prompt, learnt)}; remove such rows, or "
            "name another template in data.chat_template"
        )


def _num_tokens(tried: tuple[Conversation, list[Example]]) -> int:
    _, sequences = tried
    return sum(len(each.tokens) for each in sequences)


def _prompts(chat: Conversation, asking: PreTrainedTokenizerBase) -> Iterator[str]:
    """Yields the prompt for some answers that are learnt, if a client can ask for those."""
    answers = [
        index
        for index, message in enumerate(chat.messages)
        if message["role"] == "assistant" and index not in chat.context_turns
        if not is_empty(message)
    ]
    if chat.rejected:
        answers = answers[-1:]  # The earlier answers of a preference pair are its prompt.
    for index in (answers[each] for each in evenly_spaced(len(answers), ANSWERS_TRIED)):
        text = try_template(asking, chat.messages[:index], prompt=True, tools=chat.tools)
        if text is not None:
            yield _decoded(asking.encode(text, add_special_tokens=False, verbose=False), asking)


def _decoded(tokens: list[int], tokenizer: PreTrainedTokenizerBase) -> str:
    return str(tokenizer.decode(tokens, clean_up_tokenization_spaces=False))


def _difference(prompt: str, learnt: Sequence[str]) -> str:
    """Shows where the prompt departs from the sequence that agrees with it the longest."""
    num_same, nearest = max((shared_length(prompt, text), text) for text in learnt)
    shown = slice(max(0, num_same - CHARACTERS_BEFORE), num_same + CHARACTERS_AFTER)
    return f"the export has {prompt[shown]!r} where the training has {nearest[shown]!r}"
