"""Lists a model's own files besides its weights: settings, tokenizer, templates, card and licence.

Only these are sent to members, exported and uploaded. Any other file in a model's folder may be
private, so the list has exact names wherever it can.
"""

import json
import re
from pathlib import Path

from p2pdiloco.files.exclusions import is_named_like_secret

TEMPLATES_FOLDER = "additional_chat_templates"

_TOKENIZER = re.compile(
    r"(tokenizer(_config)?|special_tokens_map|added_tokens|tekken|normalizer|emoji|byte_maps"
    r"|(entity_|target_)?vocab|vocab-(src|tgt)|word_(shape|pronunciation))\.json"
    r"|(vocab|merges|dict)\.txt|bpe\.codes|(source|target)\.spm|prophetnet\.tokenizer"
    r"|(tokenizer|tiktoken|spiece|sentencepiece(\.bpe)?|spm(_char)?)\.model(\.v\d\w*)?"
    rf"|[\w.-]+\.tiktoken|chat_template\.(jinja|json)|{TEMPLATES_FOLDER}/[\w-]+\.jinja"
)
"""The vocabularies of every tokenizer in transformers and of Mistral's, and the chat templates."""

_SETTINGS = re.compile(
    r"((generation|processor|(video_)?preprocessor|audio_tokenizer|picture)_)?config\.json"
    r"|(quantize|quantization|hf_quant)_config\.json|params\.json|model\.safetensors\.index\.json"
)
_CARD = re.compile(r"(?i)(base_(\d+_)?)?readme\.md")
_LICENCE = re.compile(
    r"((?i:(model[-_ ])?licen[cs]e([-_ ](model|code|weights|agreement))?|notices?|copying"
    r"|copyright|third[-_ ]party[-_ ](notices|licen[cs]es)"
    r"|((acceptable|prohibited)[-_ ])?use[-_ ]policy|terms[-_ ]of[-_ ]use)"
    r"|([\w .-]+[-_ ])?(LICEN[CS]E|USE_POLICY|TERMS_OF_USE)([-_ ][A-Z\d_ -]+(\.\d+)?)?)"
    r"(?i:\.(txt|md|rst|pdf|mit|apache|lesser))?"
)
"""The usual names in any case, and those in capitals also with other words, as in LICENSE-MIT."""

_CODE = re.compile(
    r"(configuration|modeling|tokenization|(image_|video_)?processing|feature_extraction)_\w+\.py"
)

_NAMES_A_PATH = re.compile(r".*name_or_path|.*_file")
"""The keys under which transformers and peft record where they have loaded something from."""
_LOCAL_PATH = re.compile(r"[/~.]|[A-Za-z]:|.*\\|.*/.*/")


def is_model_file(name: str) -> bool:
    """Returns whether a path, relative to a model's folder, is that of one of its own files."""
    is_listed = any(each.fullmatch(name) for each in (_TOKENIZER, _SETTINGS, _CARD, _CODE))
    return is_listed or is_licence(name)


def is_tokenizer_file(name: str) -> bool:
    return bool(_TOKENIZER.fullmatch(name))


def is_card(name: str) -> bool:
    return bool(_CARD.fullmatch(name))


def is_licence(name: str) -> bool:
    return bool(_LICENCE.fullmatch(name)) and not is_named_like_secret(name)


def model_files(folder: Path) -> dict[str, Path]:
    """Returns the model's own files in a folder, by their relative paths.

    Links are followed, as the hub's cache consists of them, but not to a secret. A Python module
    counts only if the model's settings lead to it.
    """
    paths = sorted([*folder.iterdir(), *folder.glob(f"{TEMPLATES_FOLDER}/*")])
    named = {path.relative_to(folder).as_posix(): path for path in paths if path.is_file()}
    own = {
        name: path
        for name, path in named.items()
        if is_model_file(name) and not is_named_like_secret(path.resolve().name)
    }
    unused = {name for name in own if _CODE.fullmatch(name)}
    referring = [name for name in own if name.endswith("config.json")]
    while unused and referring:
        text = own[referring.pop()].read_text("utf-8", "replace")
        used = sorted(name for name in unused if Path(name).stem in text)
        unused.difference_update(used)
        referring += used
    return {name: path for name, path in own.items() if name not in unused}


def without_local_paths(name: str, content: bytes) -> bytes:
    """Returns a model's file without the paths that a library has left in its settings.

    A file that has none keeps its bytes.
    """
    if not name.endswith("config.json"):
        return content
    removed = []

    def cleaned(table: dict[str, object]) -> dict[str, object]:
        for key, value in list(table.items()):
            if _NAMES_A_PATH.fullmatch(key) and isinstance(value, str) and _LOCAL_PATH.match(value):
                removed.append(table.pop(key))
        return table

    try:
        settings = json.loads(content, object_hook=cleaned)
    except ValueError, RecursionError:  # No library has written this file.
        return content
    return f"{json.dumps(settings, indent=2)}\n".encode() if removed else content
