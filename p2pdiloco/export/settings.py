"""Writes the JSON files of an export.

A checkpoint's own files are rewritten only if a value has changed. The files that transformers 5
writes for a new model also get the keys that transformers 4, Ollama and llama.cpp's converter read,
since those programs silently fall back to defaults.
"""

import copy
import json
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from transformers import (
    GenerationConfig,
    PretrainedConfig,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)

from p2pdiloco.data.tokenizing.tokenizer import save_tokenizer
from p2pdiloco.files.model_files import TEMPLATES_FOLDER

SENTENCEPIECE_FILE = "tokenizer.model"
"""transformers does not save this file again, but llama.cpp's converter needs it."""

PENALTY_KEYS = ("repetition_penalty", "no_repeat_ngram_size")
CUTOFF_KEYS = ("min_p", "top_h", "typical_p", "epsilon_cutoff", "eta_cutoff")
_SAMPLING_KEYS = ("temperature", "top_k", "top_p", *CUTOFF_KEYS, *PENALTY_KEYS)
"""The generation settings that can make a model choose another token than its likeliest."""

Table = dict[str, Any]


@contextmanager
def editing(path: Path) -> Iterator[Table]:
    """Yields the object in a JSON file, and writes it back if the caller has changed it.

    The object is empty if the file does not exist.
    """
    before = json.loads(path.read_bytes()) if path.exists() else {}
    table = copy.deepcopy(before)
    yield table
    if table != before:
        path.write_text(json.dumps(table, indent=2) + "\n", encoding="utf-8")


def add_older_keys(table: Table, config: PretrainedConfig) -> None:
    """Adds the keys that older readers need to `table`, the content of the config's file."""
    for name in config.sub_configs:
        if isinstance(table.get(name), dict):
            add_older_keys(table[name], getattr(config, name))
    if table.get("dtype"):
        table["torch_dtype"] = table["dtype"]
    for alias, name in config.attribute_map.items():
        if name in table and "expert" in alias:
            table.setdefault(alias, table[name])
    _add_older_rope_keys(table, config)


def _add_older_rope_keys(table: Table, config: PretrainedConfig) -> None:
    """Adds the separate keys that held the content of `rope_parameters` in transformers 4."""
    parameters = dict(table.get("rope_parameters") or {})
    local_rope = parameters.get("sliding_attention")
    if local_rope:
        table["rope_local_base_freq"] = local_rope["rope_theta"]
    rope = dict(parameters.get("full_attention") or parameters)
    if "rope_theta" not in rope:
        return
    for key in ("rope_theta", "partial_rotary_factor"):
        if key in rope:
            table[key] = rope.pop(key)
    if config.model_type == "gpt_neox":
        table["rotary_emb_base"] = table["rope_theta"]
        table["rotary_pct"] = table.get("partial_rotary_factor", 1.0)
    is_scaled = rope.get("rope_type", "default") != "default" or "mrope_section" in rope
    if is_scaled:
        table["rope_scaling"] = rope


def add_end_tokens(folder: Path, settings: GenerationConfig, tokens: Sequence[int]) -> list[int]:
    """Makes the model stop at `tokens` too, and returns those that are new to `settings`."""
    path = folder / "generation_config.json"
    own = settings.eos_token_id
    known = [own] if isinstance(own, int) else list(own or ())
    added = sorted(set(tokens) - set(known))
    if not path.exists():
        settings.to_json_file(path)
    if added:
        with editing(path) as table:
            table["eos_token_id"] = [*known, *added]
            table.pop("_from_model_config", None)  # transformers 4 may prefer config.json then
    return added


def set_greedy(folder: Path) -> None:
    """Makes the generation config in `folder` ask for greedy decoding.

    It gets no temperature of 0, with which transformers would refuse a caller's `do_sample=True`.
    """
    with editing(folder / "generation_config.json") as table:
        table["do_sample"] = False
        for key in (*_SAMPLING_KEYS, "_from_model_config"):
            table.pop(key, None)


def set_classes(table: Table, model: PreTrainedModel) -> None:
    """Writes the model's classes into `table`, the config of a checkpoint.

    The checkpoint may have had other classes, or no classification head.
    """
    names = {str(index): name for index, name in model.config.id2label.items()}
    table["architectures"] = [type(model).__name__]
    if table.get("id2label") != names:
        table |= {"id2label": names, "label2id": model.config.label2id}
    if "num_labels" in table:
        table["num_labels"] = len(names)
    if table.get("problem_type"):
        table["problem_type"] = model.config.problem_type


def write_tokenizer(
    tokenizer: PreTrainedTokenizerBase, carried: Path, folder: Path, shown: Collection[str] = ()
) -> None:
    """Writes the run's tokenizer, replacing the checkpoint's if that is in `folder`.

    `carried` is the folder of the run's copy. The tokens in `shown` are no longer marked as
    special, so that no program hides them.
    """
    for name in ("special_tokens_map.json", "added_tokens.json"):
        (folder / name).unlink(missing_ok=True)
    save_tokenizer(tokenizer, folder)
    if shown:
        with editing(folder / "tokenizer.json") as rules:
            for token in rules.get("added_tokens", ()):
                if token["content"] in shown:
                    token["special"] = False
    if (carried / SENTENCEPIECE_FILE).exists():
        shutil.copyfile(carried / SENTENCEPIECE_FILE, folder / SENTENCEPIECE_FILE)
    with editing(folder / "tokenizer_config.json") as table:
        if table.get("tokenizer_class") == "TokenizersBackend":
            table["tokenizer_class"] = "PreTrainedTokenizerFast"
        if isinstance(table.get("extra_special_tokens"), list):
            special = table.pop("extra_special_tokens")
            table["additional_special_tokens"] = [each for each in special if each not in shown]
        table.setdefault("model_input_names", list(tokenizer.model_input_names))
        if isinstance(tokenizer.chat_template, str):
            table["chat_template"] = tokenizer.chat_template


def replace_template(folder: Path, template: str | Mapping[str, str]) -> None:
    """Replaces the chat template, or a set of named ones, in every place where some program looks
    for it."""
    named = {"default": template} if isinstance(template, str) else template
    shutil.rmtree(folder / TEMPLATES_FOLDER, ignore_errors=True)
    for name, text in named.items():
        file = "chat_template.jinja" if name == "default" else f"{TEMPLATES_FOLDER}/{name}.jinja"
        (folder / file).parent.mkdir(exist_ok=True)
        (folder / file).write_text(text, encoding="utf-8")
    with editing(folder / "tokenizer_config.json") as table:
        listed = [{"name": name, "template": text} for name, text in named.items()]
        table["chat_template"] = template if isinstance(template, str) else listed
    for name in ("chat_template.json", "processor_config.json"):
        with editing(folder / name) as table:
            if "chat_template" in table and "default" in named:
                table["chat_template"] = named["default"]
