"""The steps of `build.py` in which a vision-language model differs from a model of text."""

from transformers import PreTrainedModel

from p2pdiloco.data.image_chat.rows import DEFAULT_QUESTION
from p2pdiloco.models import presets, probes
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.images.picture_tower import split_off_tower, tower_of
from p2pdiloco.models.skeleton import config_skeleton, load_skeleton
from p2pdiloco.models.towers import drop_towers, dropped_towers
from p2pdiloco.spec import Footprint
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.owner.preflight.inputs import Inputs


class LanguageModel:
    """The steps for a model that reads only text."""

    def load(self, inputs: Inputs) -> PreTrainedModel:
        """Returns the model in float32 on the CPU, so the run does not depend on this machine.

        For an adapter, only the base's skeleton is loaded, because nothing that is signed needs the
        base's values.
        """
        draft = inputs.draft
        if inputs.model.checkpoint:
            loader = load_skeleton if draft.adapter else load_checkpoint
            model = loader(inputs.model.checkpoint, warn=inputs.warnings.append)
        else:
            model = presets.build_model(inputs.model, draft.seed, draft.data.sequence_length)
            probes.require_known_keys(model, inputs.model.config or ())
        towers = ", ".join(name.rpartition(".")[2] for name in dropped_towers(model))
        if towers:
            inputs.warnings.append(
                f"only the text model is trained; these parts of the model stay unchanged: {towers}"
            )
        return model

    def sketch(self, inputs: Inputs) -> PreTrainedModel:
        """Returns the skeleton of a pretrained model whose weights may not be here yet."""
        model = config_skeleton(str(inputs.model.checkpoint))
        drop_towers(model)
        return model

    def whole_footprint(self, of_text_model: Footprint, model: PreTrainedModel) -> Footprint:
        return of_text_model

    def save_processor(self, inputs: Inputs, files: RunFiles) -> None:
        """Saves what prepares the model's inputs, apart from the tokenizer."""


class VisionLanguageModel(LanguageModel):
    """The steps for a pretrained model whose frozen tower encodes pictures."""

    def load(self, inputs: Inputs) -> PreTrainedModel:
        # This refuses a text-only model before its weights are fetched.
        processor = inputs.processor
        source = str(inputs.model.checkpoint)
        model = load_skeleton(source, warn=inputs.warnings.append, keeps_towers=True)
        split_off_tower(model, processor)
        return model

    def sketch(self, inputs: Inputs) -> PreTrainedModel:
        model = config_skeleton(str(inputs.model.checkpoint))
        split_off_tower(model, inputs.processor)
        return model

    def whole_footprint(self, of_text_model: Footprint, model: PreTrainedModel) -> Footprint:
        return tower_of(model).added_to(of_text_model, model)

    def save_processor(self, inputs: Inputs, files: RunFiles) -> None:
        data = inputs.draft.data
        has_no_questions = data.completion_column and not data.prompt_column
        question = (data.question or DEFAULT_QUESTION) if has_no_questions else None
        inputs.processor.save(files.tokenizer, question)
