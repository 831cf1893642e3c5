"""Loads the model, tokenizer and data that a draft names, on the owner's machine.

A draft that leaves open how its data is read is refused, where `train` would choose or ask. Such a
draft was written by hand, or by a `new` that was in doubt or could not see the data. The reader
never guesses, so it would learn a table of labels as plain text, and questions without their
pictures.
"""

from collections.abc import Callable
from functools import cached_property
from pathlib import Path

from transformers import PretrainedConfig, PreTrainedModel, PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, defaults_in, with_defaults
from p2pdiloco.data.classification.folders import look_like_images
from p2pdiloco.data.image_chat.detection import find_pictures
from p2pdiloco.data.image_chat.processor import PictureProcessor, with_picture_template
from p2pdiloco.data.paths import locate
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.tables.columns import unsettled_columns
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.export.conventions import recorded_system_message
from p2pdiloco.models.checkpoint import load_config, max_positions, refuse_other_formats
from p2pdiloco.models.earlier import adapter_folder
from p2pdiloco.spec import ModelSpec, RunSpec
from p2pdiloco.spec.files import listed
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco.spec.task import TaskTraits
from p2pdiloco_daemon.owner.preflight.input_record import InputRecord, save_record, with_digests
from p2pdiloco_daemon.owner.preflight.launch import ANY_HARDWARE
from p2pdiloco_daemon.owner.preflight.own_machine import OwnMachine
from p2pdiloco_daemon.owner.preflight.workloads.interface import WorkloadChecks
from p2pdiloco_daemon.training.column_choice import doubt_about_file

_TEXT_ALONE = 'To learn the text alone, set task = "chat" or "text" (--task chat or --task text)'
_MOSTLY_IMAGES = 'the data is mostly images; to classify them, set task = "vision" (--task vision)'
_HAS_PICTURES = (
    'the data has pictures, which the model would not see; set task = "pictures" (--task pictures) '
    "with a vision-language model, such as HuggingFaceTB/SmolVLM-256M-Instruct, or to classify "
    'them, set task = "vision" (--task vision)'
)


class Inputs:
    """A draft's inputs, each loaded on first use, and the warnings that arise from them.

    `base` is the folder of the spec file, to which the draft's paths are relative. The folder
    `segments` caches tokenized data for the next attempt. The test step runs on `machine`.
    """

    def __init__(
        self,
        draft: RunSpec,
        base: Path,
        segments: Path | None = None,
        machine: OwnMachine | None = None,
    ) -> None:
        self._segments = segments
        self.draft = draft
        self.base = base
        self._machine = machine
        self.report = DataReport()
        self.warnings: list[str] = []
        self.on_base: Callable[[BaseFiles], None] | None = None
        """Is told the files of the base for members who wait, as soon as they are known."""

    @cached_property
    def machine(self) -> OwnMachine:
        """The machine that was given, or else this one without any options."""
        return self._machine or OwnMachine(ANY_HARDWARE)

    @cached_property
    def workload(self) -> WorkloadChecks:
        """The checks that are particular to the draft's kind of run."""
        if not self.draft.traits.rolls_out:
            return WorkloadChecks()
        from p2pdiloco_daemon.owner.preflight.workloads.rl import (
            RlChecks,  # imports the generation engine
        )

        return RlChecks(self)

    @cached_property
    def model(self) -> ModelSpec:
        """The draft's model, with a checkpoint's folder as an absolute path."""
        checkpoint = self.draft.model.checkpoint
        if checkpoint is None:
            return self.draft.model
        return ModelSpec(checkpoint=self._folder_or_hub_name(checkpoint))

    @cached_property
    def tokenizer(self) -> PreTrainedTokenizerBase:
        """The run's tokenizer. Its chat template adds the run's default system message."""
        tokenizer = self._load_tokenizer()
        if self.draft.traits.takes_pictures:
            is_named = self.draft.data.chat_template is not None
            tokenizer = with_picture_template(tokenizer, keeps_own=is_named)
        system = self._default_system_message(tokenizer)
        thinking = self.workload.template_thinking(tokenizer)
        return with_defaults(tokenizer, PromptDefaults(system, thinking))

    @cached_property
    def processor(self) -> PictureProcessor:
        return PictureProcessor(self.tokenizer, self.draft.data.image_size)

    def _default_system_message(self, tokenizer: PreTrainedTokenizerBase) -> str | None:
        """Returns the system message that the chat template should add to a chat without one.

        That is `data.system` if it is set, and otherwise the message that the starting adapter or
        the checkpoint was trained with.
        """
        given = self.draft.data.system
        if given:
            return self.workload.template_system_message(given, tokenizer)
        if given is not None:
            return None
        start = self.draft.adapter.start if self.draft.adapter else None
        folders = [locate(name, self.base) for name in (start, self.model.checkpoint) if name]
        recorded = (recorded_system_message(folder) for folder in folders if folder)
        template_default = defaults_in(tokenizer).system
        system = next(filter(None, recorded), template_default)
        if system and tokenizer.chat_template:
            self.warnings.append(
                f"the model was trained with the system message {system!r:.200}, so chats without "
                "one get it; --system (data.system) gives another, or with '' none"
            )
        return system

    def _load_tokenizer(self) -> PreTrainedTokenizerBase:
        """Loads the tokenizer that the spec names, or else the checkpoint's, or else "bytes"."""
        named = self.draft.data.tokenizer
        checkpoint = self.model.checkpoint
        template = self._template()
        if named != "bytes":
            tokenizer = load_tokenizer(self._folder_or_hub_name(named), template)
            if checkpoint:
                _require_same_ids(tokenizer, checkpoint)
            return tokenizer
        if checkpoint:
            return self._tokenizer_of(checkpoint, template)
        return load_tokenizer("bytes", template)

    @cached_property
    def data(self) -> Preparation:
        """The data, listed but not yet read. It decides the task if none is set."""
        draft = self.draft
        if not self.workload.has_examples:
            raise UserError("an RL run has no examples: it learns from its own rollouts")
        if draft.data.source == "own" and not draft.data.paths:
            raise UserError("members bring their own data; name a sample of it in data.paths")
        return Preparation(
            draft.data, draft.task, self.tokenizer, self.base, self.report, self._segments
        )

    def require_data(self) -> None:
        """Lists the data now, so that a bad path raises UserError before any slow step."""
        _ = self.data

    @cached_property
    def survey(self) -> DataSurvey:
        """Samples of the data, which show what else the draft could learn of it."""
        return DataSurvey(self.draft.data, self.base)

    def keep_record(self, begun: InputRecord, built: RunSpec, directory: Path) -> None:
        """Completes and saves the record of `begin_record`, once the run is built."""
        pictures = self.report.picture_paths
        if self.draft.traits.takes_pictures and self.draft.data.eval_paths and self.data.validation:
            pictures = pictures | self.data.validation.report.picture_paths
        record = with_digests(begun, self.draft, listed(built, "base/"), pictures, self.base)
        save_record(record, directory)

    def positions(self, config: PretrainedConfig) -> int | None:
        """Returns the checkpoint's longest input. A new model is made to suit any length."""
        if self.draft.model.checkpoint is None:
            return None
        return max_positions(config)

    def load_initial_adapter(self, model: PreTrainedModel) -> None:
        """Gives the model's adapter the weights of `adapter.start`, if the draft has that key."""
        start = self.draft.adapter.start if self.draft.adapter else None
        if start:
            from p2pdiloco.models.earlier_weights import start_from  # importing peft takes a second

            folder = adapter_folder(self._folder_or_hub_name(start))
            start_from(model, folder, str(self.model.checkpoint))

    def _tokenizer_of(self, checkpoint: str, template: Path | None) -> PreTrainedTokenizerBase:
        """Loads the checkpoint's tokenizer, or falls back to bytes if it has none.

        A model can only read its own tokens, so tokenizer = "bytes" counts only for a checkpoint
        without a tokenizer.
        """
        asks_for_bytes = "tokenizer" in self.draft.data.model_fields_set
        vocabulary_size = load_config(checkpoint).get_text_config().vocab_size
        try:
            own = load_tokenizer(checkpoint, template)
        except UserError:
            if not asks_for_bytes and vocabulary_size != 256:
                refuse_other_formats(checkpoint)  # A GGUF file has its tokenizer inside.
                raise
            self.warnings.append("the checkpoint has no tokenizer; it is fed one token per byte")
            return load_tokenizer("bytes", template)
        if asks_for_bytes:
            self.warnings.append('the checkpoint\'s own tokenizer is used in place of "bytes"')
        return own

    def _template(self) -> Path | None:
        """Returns the path of the file that `data.chat_template` names, if it names one."""
        name = self.draft.data.chat_template
        if not name:
            return None
        path = locate(name, self.base)
        if path is None:
            raise UserError(f"data.chat_template: {name!r:.100} is no file in {self.base}")
        return path

    def _folder_or_hub_name(self, name: str) -> str:
        path = locate(name, self.base)
        return str(path.absolute()) if path else name


def require_settled_reading(inputs: Inputs) -> None:
    """Raises UserError if the draft's data needs a task or columns that it does not name."""
    draft = inputs.draft
    has_data = (draft.data.paths or draft.data.dataset) and inputs.workload.has_examples
    if not has_data or draft.traits.reader != TaskTraits().reader:
        return
    require_task_for_pictures(inputs)
    if draft.task and not draft.traits.marks_answers:
        return
    choice = unsettled_columns(inputs.survey, wants_pairs=draft.task_definition.rows == "pairs")
    if choice:
        raise UserError(doubt_about_file(choice))


def require_task_for_pictures(inputs: Inputs) -> None:
    """Raises UserError if the data has pictures, and the draft does not say what to learn of it."""
    data = inputs.draft.data
    if inputs.draft.task or "text_column" in data.model_fields_set:
        return
    choice = find_pictures(inputs.survey)
    if choice and not choice.is_link:
        raise UserError(f"{_HAS_PICTURES}. {_TEXT_ALONE}")
    if look_like_images(data.paths, inputs.base):
        raise UserError(f"{_MOSTLY_IMAGES}. {_TEXT_ALONE}")


def _require_same_ids(tokenizer: PreTrainedTokenizerBase, checkpoint: str) -> None:
    """Raises UserError if the tokenizer's vocabulary is not the checkpoint's.

    A few special tokens may differ, as they do between a base model and its instruct model.
    """
    try:
        own = load_tokenizer(checkpoint).get_vocab().items()
    except UserError:
        return  # the checkpoint has no usable tokenizer, which is why the spec names one
    shared = own & tokenizer.get_vocab().items()
    if len(shared) < 0.9 * len(own):
        raise UserError(
            "data.tokenizer gives tokens other ids than the checkpoint was trained with; remove "
            "the key to use the checkpoint's own tokenizer"
        )
