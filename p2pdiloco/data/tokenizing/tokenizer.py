"""Loads a run's tokenizer, and refuses one that would misread the data."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import (
    AutoTokenizer,
    PretrainedConfig,
    PreTrainedTokenizerBase,
    PreTrainedTokenizerFast,
)
from transformers.utils import cached_file

from p2pdiloco.errors import UserError, one_line

_ADVICE = 'set data.tokenizer to a folder or hub name that has the model\'s tokenizer, or "bytes"'


def load_tokenizer(source: str, chat_template: Path | None = None) -> PreTrainedTokenizerBase:
    """Loads the tokenizer "bytes", or one from a folder or the hub.

    The result splits text as its tokenizer.json says. Code that comes with a tokenizer is never
    run.
    """
    tokenizer = byte_tokenizer() if source == "bytes" else _load_pretrained(source)
    if chat_template is not None:
        tokenizer.chat_template = _read_template(chat_template)
    return tokenizer


def auto_tokenizer(source: str, config: PretrainedConfig | None = None) -> PreTrainedTokenizerBase:
    """Loads the tokenizer as AutoTokenizer does.

    That often gives a class with its own rules for splitting text, which takes only the vocabulary
    from tokenizer.json.
    """
    with _loading(source) as name:
        return AutoTokenizer.from_pretrained(name, config=config, trust_remote_code=False)


def tokenizer_in_file(source: str) -> Tokenizer | None:
    """Loads tokenizer.json alone, as programs without transformers do; None if there is none."""
    with _loading(source) as name:
        path = _rules_file(name)
        return Tokenizer.from_file(path) if path else None


def save_tokenizer(tokenizer: PreTrainedTokenizerBase, folder: Path) -> None:
    """Writes the tokenizer with its chat templates. Raises OSError if writing fails."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with _as_utf8(str(folder)) as name:
            tokenizer.save_pretrained(name)
    except Exception as error:  # The tokenizers library raises a bare Exception for a full disk.
        if type(error) is not Exception:
            raise
        raise OSError(str(error)) from error


def byte_tokenizer() -> PreTrainedTokenizerFast:
    """Builds a byte-level BPE without merges: every byte is a token, and its id is the byte."""
    tokenizer = Tokenizer(models.BPE(vocab=_byte_vocabulary(), merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, clean_up_tokenization_spaces=False)


def is_byte_tokenizer(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Tells whether this is `byte_tokenizer()`, or a saved copy of it."""
    return bool(
        len(tokenizer) == 256
        and tokenizer.get_vocab() == _byte_vocabulary()
        and tokenizer.encode("Aé") == list("Aé".encode())
    )


def continuation_ids(tokenizer: PreTrainedTokenizerBase) -> frozenset[int]:
    """Returns the tokens that begin inside a UTF-8 character."""
    vocabulary = tokenizer.get_vocab()
    continuation_bytes = range(0x80, 0xC0)
    if "<0x80>" in vocabulary:
        starts = tuple(f"<0x{byte:X}>" for byte in continuation_bytes)
    else:
        starts = tuple(
            name for name, byte in _byte_vocabulary().items() if byte in continuation_bytes
        )
    return frozenset(index for name, index in vocabulary.items() if name.startswith(starts))


def unknown_id(tokenizer: PreTrainedTokenizerBase) -> int | None:
    """Returns the token that stands for text outside the vocabulary, if there is one."""
    # GPT-2 and others name their end token as the unknown one, and never need it.
    is_shared = tokenizer.unk_token_id in (tokenizer.eos_token_id, tokenizer.bos_token_id)
    return None if is_shared else tokenizer.unk_token_id


def surrounding_ids(tokenizer: PreTrainedTokenizerBase) -> tuple[list[int], list[int]]:
    """Returns the special tokens that the tokenizer puts before every text, and those after it."""
    probe = tokenizer("a", return_special_tokens_mask=True)
    ids = list(probe["input_ids"])
    own = [index for index, is_added in enumerate(probe["special_tokens_mask"]) if not is_added]
    return (ids[: own[0]], ids[own[-1] + 1 :]) if own else (ids, [])


def _load_pretrained(source: str) -> PreTrainedTokenizerBase:
    """Loads a tokenizer that follows its tokenizer.json, and refuses an empty vocabulary."""
    guessed = auto_tokenizer(source)
    tokenizer = guessed
    with _loading(source) as name:
        if type(guessed) is not PreTrainedTokenizerFast and _rules_file(name):
            tokenizer = PreTrainedTokenizerFast.from_pretrained(name)
            for key, token in guessed.special_tokens_map.items():  # Some are class defaults.
                if tokenizer.backend_tokenizer.token_to_id(token) is not None:
                    setattr(tokenizer, key, token)
    # From a config.json alone, transformers builds special tokens and at most a word separator.
    ordinary = tokenizer.get_vocab().keys() - tokenizer.get_added_vocab().keys()
    if len(ordinary - set(tokenizer.all_special_tokens)) < 2:
        raise UserError(f"{source} has no tokenizer files, or their vocabulary is empty; {_ADVICE}")
    return tokenizer


def _rules_file(name: str) -> str | None:
    """Returns the path of the local or cached tokenizer.json, or None."""
    options = {"local_files_only": True, "_raise_exceptions_for_connection_errors": False}
    path: str | None = cached_file(
        name, "tokenizer.json", _raise_exceptions_for_missing_entries=False, **options
    )
    return path


@contextmanager
def _loading(source: str) -> Iterator[str]:
    """Yields a name under which `source` can be loaded, and turns any error into a UserError."""
    try:
        with _as_utf8(source) as name:
            yield name
    except Exception as error:  # The tokenizers library raises a bare Exception for a bad file.
        cause = one_line(error)
        raise UserError(f"no tokenizer can be loaded from {source} ({cause}); {_ADVICE}") from error


@contextmanager
def _as_utf8(folder: str) -> Iterator[str]:
    """Yields a UTF-8 path to the folder, through a link if needed, since tokenizers requires
    one."""
    if os.fsencode(folder) == folder.encode(errors="replace") or not os.path.isdir(folder):
        yield folder
        return
    with TemporaryDirectory() as scratch:
        link = Path(scratch, "tokenizer")
        link.symlink_to(os.path.abspath(folder))
        yield str(link)


def _read_template(path: Path) -> str:
    try:
        template = path.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeError) as error:
        raise UserError(
            f"data.chat_template: {path} cannot be read ({error}); name a Jinja file in UTF-8"
        ) from error
    if not template.strip() or path.suffix == ".json":
        raise UserError(f"data.chat_template: {path} is empty or JSON; name a plain Jinja file")
    return template


@cache
def _byte_vocabulary() -> dict[str, int]:
    """Returns GPT-2's byte tokens: printable Latin-1 as itself, other bytes from U+0100 on."""
    printable = frozenset([*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)])
    spare_code_points = iter(range(0x100, 0x200))
    vocabulary: dict[str, int] = {}
    for byte in range(256):
        code_point = byte if byte in printable else next(spare_code_points)
        vocabulary[chr(code_point)] = byte
    return vocabulary
