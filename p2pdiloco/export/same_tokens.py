"""Compares a run's tokens with those that other programs make of the same texts."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from tokenizers import Tokenizer
from transformers import PretrainedConfig, PreTrainedTokenizerBase

from p2pdiloco.data.tokenizing.tokenizer import auto_tokenizer, tokenizer_in_file
from p2pdiloco.errors import UserError
from p2pdiloco.prefixes import shared_length

_AWKWARD = "It's  12,345.6 o'CLOCK!\n\n7. Cafe\u0301 \ufb01t\t日本語 (x_y) \r\n  8 "
_CONTEXT_TOKENS = 6


def probes(tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Returns texts that reveal differences in tokenization which the examples may not show."""
    words = tokenizer.decode(list(range(0, len(tokenizer), 1 + len(tokenizer) // 2000)))
    return [_AWKWARD, str(words)]


def differences(
    ours: PreTrainedTokenizerBase,
    texts: Sequence[str],
    source: str | Path,
    config: PretrainedConfig | None = None,
) -> Iterator[str]:
    """Yields a warning for each way of loading `source` that gives other tokens than `ours`.

    `config` is used in place of the config.json of `source`.
    """
    try:
        in_file = tokenizer_in_file(str(source))
        auto = auto_tokenizer(str(source), config)
    except UserError as error:
        yield f"AutoTokenizer fails: {error}"
        return
    for key in ("bos_token", "eos_token"):
        own = getattr(ours, key)
        other = getattr(auto, key)
        if own is not None and own != other:
            yield f"AutoTokenizer takes {other!r} for the {key}, and the run {own!r}"
    if in_file:
        yield from difference(ours, in_file, texts, "the model's tokenizer.json")
    if auto.is_fast:
        for warning in difference(ours, auto.backend_tokenizer, texts, "AutoTokenizer"):
            yield f"{warning}; load the export's tokenizer with PreTrainedTokenizerFast"


def difference(
    ours: PreTrainedTokenizerBase, theirs: Tokenizer, texts: Sequence[str], reader: str
) -> list[str]:
    """Returns a warning that shows where the two tokenizers first differ, if they do.

    `reader` is the name of `theirs` in the warning.
    """
    theirs.no_truncation()
    theirs.no_padding()
    for text in texts:
        own = ours.encode(text, add_special_tokens=False, verbose=False)
        other = theirs.encode(text, add_special_tokens=False)
        if other.ids != own:
            start = shared_length(own, other.ids)
            near = slice(max(0, start - 2), start + _CONTEXT_TOKENS)
            return [
                (
                    f"{reader} splits {ours.decode(own[near])!r} into {other.tokens[near]}, and "
                    f"the run into {ours.convert_ids_to_tokens(own[near])}"
                )
            ]
    return []
