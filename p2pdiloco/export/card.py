"""Writes an export's model card, which is its README.md with the hub's metadata.

The card may be published, so it has no paths, ids, addresses or names of files, and no answer of
the model, which could repeat a row. It names only the members who asked to be named.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.metadata import version
from itertools import chain, count
from pathlib import Path, PurePath
from typing import Any

from huggingface_hub import ModelCard, ModelCardData
from yaml import YAMLError

from p2pdiloco.data.cells import column_name
from p2pdiloco.data.sharding.held_out import scored_on
from p2pdiloco.export.origin import Origin
from p2pdiloco.spec import RunSpec

CARD_FILE = "README.md"
BASE_CARD_FILE = "BASE_README.md"
"""The file for the original checkpoint's card. If the model is trained further in other runs, the
cards of the exports in between become BASE_2_README.md and so on."""

_LIBRARIES = {"*.gguf": "gguf", "adapter_config.json": "peft", "config.json": "transformers"}
_INHERITED = ("license", "license_name", "license_link", "language")


@dataclass(frozen=True, slots=True)
class GeneralChats:
    """How the base and the exported model do on everyday chats."""

    losses: str
    """Both models' losses, in words."""
    has_forgotten: bool


@dataclass(frozen=True, slots=True)
class Outcome:
    """The training's results, as the exporting peer knows them."""

    num_merges: int
    tokens: int | None
    held_out: str
    """The held-out loss in words, or the reason why there is none."""
    members: tuple[str, ...] | None
    """The members who asked to be named; only the bootstrap peer knows them."""
    general: GeneralChats | None = None


def lineage_of(origin: Origin) -> dict[str, Any]:
    """Returns the licence, language and base model, as a card's metadata. For an earlier export,
    the base model is the one on its own card."""
    card = origin.text_of(CARD_FILE) or ""
    inherited = _metadata_of(card) if card.lstrip().startswith("---") else {}
    lineage = {key: inherited[key] for key in _INHERITED if inherited.get(key)}
    # The `base_model` of anyone else's card is the checkpoint's parent, and not our base.
    is_our_card = "p2pdiloco" in str(inherited.get("tags"))
    inherited_base = inherited.get("base_model") if is_our_card else None
    base = origin.repository or inherited_base
    if isinstance(base, list) and len(base) == 1:
        base = base[0]
    is_on_hub = isinstance(base, str) and re.fullmatch(r"\w[\w.-]*(/[\w.-]+)?", base)
    if is_on_hub:
        lineage["base_model"] = base
    return lineage


def base_on_card(export: Path) -> str | None:
    """Returns the hub's name for the base of one of our exports, if its card has that."""
    path = export / CARD_FILE
    metadata = _metadata_of(path.read_text("utf-8", "replace")) if path.is_file() else {}
    base = metadata.get("base_model")
    return base if isinstance(base, str) and "p2pdiloco" in str(metadata.get("tags")) else None


def title_of(origin: Origin) -> str:
    """Returns the model's name in metadata. It is not the run's, which is often the data's."""
    base = lineage_of(origin).get("base_model")
    return f"{PurePath(base).name} fine-tuned" if base else "A model trained with p2pdiloco"


def write_card(
    folder: Path, spec: RunSpec, origin: Origin, outcome: Outcome, system: str | None = None
) -> None:
    """Writes the card, and beside it those of the checkpoint and its ancestors."""
    _write_earlier_cards(folder, origin)
    metadata = lineage_of(origin)
    library = _library_of(folder)
    if "base_model" in metadata:
        adapts_the_base = library == "peft" and origin.repository
        metadata["base_model_relation"] = "adapter" if adapts_the_base else "finetune"
    if spec.traits.pipeline_tag:
        metadata["pipeline_tag"] = spec.traits.pipeline_tag
    head = ModelCardData(library_name=library, tags=["p2pdiloco"], **metadata).to_yaml()
    facts = _facts(spec, origin.repository, outcome)
    settings = "\n".join(_settings(spec))
    parts = [
        f"---\n{head}\n---",
        f"# {title_of(origin)}",
        f"Trained with p2pdiloco, and exported by its version {version('p2pdiloco')}.",
        "\n".join(f"- **{name}:** {value}" for name, value in facts),
        *([_system_section(system)] if system else []),
        *_question_section(spec),
        *(_general_section(outcome.general) if outcome.general else ()),
        f"## Settings\n\n```toml\n{settings}\n```",
        f"## Members\n\n{_members(outcome.members)}",
    ]
    (folder / CARD_FILE).write_text("\n\n".join(parts) + "\n", encoding="utf-8")


def _library_of(folder: Path) -> str:
    """Returns the name of the library that loads the export in `folder`."""
    for pattern, library in _LIBRARIES.items():
        if any(folder.glob(pattern)):
            return library
    return "pytorch"


def _write_earlier_cards(folder: Path, origin: Origin) -> None:
    """Copies the cards of the checkpoint's ancestors, and adds its own under the next free name."""
    for name in chain([BASE_CARD_FILE], (f"BASE_{number}_README.md" for number in count(2))):
        earlier = origin.text_of(name)
        text = earlier or origin.text_of(CARD_FILE)
        if text:
            (folder / name).write_text(text, encoding="utf-8", newline="")
        if not earlier:
            return


def _facts(spec: RunSpec, repository: str | None, outcome: Outcome) -> Iterator[tuple[str, str]]:
    """Yields the name and the value of each item in the card's list of facts."""
    if repository:
        yield "Base", f"{_code(repository)}, whose licence applies"
    elif spec.model.checkpoint:
        yield "Base", "a checkpoint on the owner's machine, whose licence applies"
    elif spec.model.module:
        yield "Base", "the owner's script"
    else:
        yield "Base", "none, trained from random weights"
    yield "Task", spec.task_name
    yield "Data", _data(spec)
    count = "not counted by this peer" if outcome.tokens is None else f"{outcome.tokens:,}"
    if spec.predecessor is None:  # A successor counts only its own merges.
        count += f", in {outcome.num_merges:,} merges"
    yield f"{spec.traits.unit.title()}s", count
    name = "reward" if spec.traits.rolls_out else "loss"
    yield f"{scored_on(spec).capitalize()} {name}", outcome.held_out


def _system_section(system: str) -> str:
    words = "It was trained with this one, which its chat template gives to every chat without one:"
    return f"## System message\n\n{words}\n\n{_block(system)}"


def _question_section(spec: RunSpec) -> Iterator[str]:
    """Yields a section that shows the form of a question, if questions join several columns."""
    columns = spec.data.prompt_column
    if isinstance(columns, tuple) and len(columns) > 1:
        form = "\n".join(f"{column_name(name)}: ..." for name in columns)
        yield f"## Questions\n\nIt was trained on questions of this form:\n\n{_block(form)}"


def _general_section(general: GeneralChats) -> Iterator[str]:
    yield "## Everyday questions"
    yield f"{general.losses[:1].upper()}{general.losses[1:]}."
    if general.has_forgotten:
        yield "The model is specialized in its task, and no longer answers them as its base does."


def _block(text: str) -> str:
    """Returns a Markdown code block whose fence is longer than any run of backticks in the text."""
    fence = "```" + max(re.findall("`+", text), key=len, default="")
    return f"{fence}text\n{text}\n{fence}"


def _data(spec: RunSpec) -> str:
    """Describes the run's data without the names of local files and folders."""
    data = spec.data
    if spec.traits.rolls_out:
        return "the model's own rollouts"
    if data.source == "own":
        return "each member's own, which stayed on their machines"
    if data.dataset and _is_on_hub(data.dataset):
        parts = (data.dataset, data.dataset_config, data.split)
        return ", ".join(_code(part) for part in parts if part)
    return "the owner's files" if data.paths or data.dataset else "the King James Bible"


def _is_on_hub(dataset: str) -> bool:
    """Returns whether a dataset is named as OWNER/NAME, and is no folder on this machine."""
    return bool(re.fullmatch(r"\w[\w.-]*/[\w.-]+", dataset)) and not Path(dataset).exists()


def _settings(spec: RunSpec) -> Iterator[str]:
    """Yields the spec's settings. An amendment or autoscaling may have changed the rates since."""
    for section, keys in _shown_keys(spec).items():
        for key in keys:
            value = getattr(getattr(spec, section), key)
            if value != ():
                yield f"{section}.{key} = {json.dumps(value)}"


def _shown_keys(spec: RunSpec) -> dict[str, list[str]]:
    """Returns the keys of each table that the card shows, in their order on the card."""
    shown: dict[str, list[str]] = {}
    if spec.adapter:
        shown["adapter"] = ["kind", "rank", "alpha", "dropout", "targets"]
    if not spec.model.module:
        if spec.traits.has_sequences:
            shown["data"] = ["sequence_length"]
        inner = ["optimizer"]
        if spec.inner.optimizer == "muon":
            inner.append("muon_learning_rate")
        inner += ["learning_rate", "schedule", "batch_size"]
        if spec.inner.batch_steps > 1:
            inner.append("batch_divisor")
        if spec.inner.critical_steps:
            inner.append("critical_batch_size")
        shown["inner"] = [*inner, "autoscale"]
    shown["outer"] = ["learning_rate", "trend_decay" if spec.outer.trend_decay else "momentum"]
    shown["sync"] = ["strategy", "inner_steps", "wire"]
    return shown


def _members(names: tuple[str, ...] | None) -> str:
    if names is None:
        return "Only an export of the run's bootstrap peer names members."
    if not names:
        return "No member asked to be named."
    return "These members asked to be named:\n\n" + "\n".join(f"- {_code(n)}" for n in names)


def _code(text: str) -> str:
    """Returns the text as inline Markdown code, which the text cannot break out of."""
    return "`" + re.sub(r"[`\s]+", " ", text) + "`"


def _metadata_of(card: str) -> dict[str, Any]:
    try:
        return dict(vars(ModelCard(card, ignore_metadata_errors=True).data))
    except YAMLError, ValueError, TypeError:
        return {}  # The original card is still kept beside ours.
