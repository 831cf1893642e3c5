"""What is known of a run's model and of its data, from which `choices.py` makes the draft.

Paths that go into the spec are relative to the folder of its file.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from p2pdiloco.data.tables.columns import ColumnChoice
from p2pdiloco.recipes.current import width_in
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco_daemon.owner.preflight.launch import Survey


@dataclass(frozen=True, slots=True)
class Merge:
    """An adapter whose training cannot be continued, so that the run starts from a merged copy."""

    adapter: Path
    base: str
    tokenizer: str
    merged: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelFacts:
    """The pretrained model that `--model` leads to."""

    name: str
    """What messages call the model."""
    checkpoint: str
    """The value of `model.checkpoint`."""
    config: Mapping[str, object] = field(default_factory=dict)
    """The content of its config.json, which is empty if that cannot be read."""
    tokenizer: str | None = None
    """Where the tokenizer is, if it does not come from the checkpoint."""
    adapter: AdapterSpec | None = None
    """The settings of the LoRA adapter whose training the run continues, if there is one."""
    merge: Merge | None = None
    notes: tuple[str, ...] = ()

    @property
    def width(self) -> int | None:
        return width_in(self.config)

    @property
    def is_adapter(self) -> bool:
        """Whether `--model` names an adapter, and not a whole checkpoint."""
        return bool(self.adapter or self.merge)

    @property
    def takes_pictures(self) -> bool:
        endings = ("ForConditionalGeneration", "ForImageTextToText")
        return "vision_config" in self.config and self._architecture.endswith(endings)

    @property
    def reads_only_text(self) -> bool:
        return self._architecture.endswith(("ForCausalLM", "LMHeadModel"))

    @property
    def classifies_images(self) -> bool:
        return "ForImageClassification" in self._architecture

    @property
    def _architecture(self) -> str:
        match self.config:
            case {"architectures": [str(name), *_]}:
                return name
        return ""


@dataclass(frozen=True, slots=True, kw_only=True)
class DataFacts:
    """Where the data is, and what a sample of it has shown."""

    source: DataSpec
    """The keys of [data] that say where the data is."""
    eval_paths: tuple[str, ...] = ()
    rl_files: Mapping[str, str] = field(default_factory=dict)
    """The values of `rl.code` and `rl.prompts`, by key."""
    script_settings: Mapping[str, Any] = field(default_factory=dict)
    """The keys of [rl] that the code sets for a new run, if it is a script for TRL."""
    is_mostly_images: bool = False
    pictures: ColumnChoice | None = None
    """How the data's pictures would be read with their text, if it has any."""
    reading: Mapping[str, object] = field(default_factory=dict)
    """The keys of [data] with which rows of text are read, such as their columns."""
    tokens: Survey | None = None
    """What the sample calls for once it is tokenized."""
    notes: tuple[str, ...] = ()
    is_sampled: bool = False
    """False if only the data's place and kind are known, as for a file that exists already."""
