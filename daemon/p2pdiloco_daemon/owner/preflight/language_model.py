"""Loads the language model of a draft, and measures its memory footprint for the run's manifest.

`VisionLanguageModel` has the steps of `build.py` in which a model that reads pictures differs.
"""

from dataclasses import dataclass, replace

from transformers import PreTrainedModel

from p2pdiloco.data.image_chat.rows import DEFAULT_QUESTION
from p2pdiloco.errors import one_line
from p2pdiloco.models import presets, probes
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint, load_config
from p2pdiloco.models.frozen_base.four_bit import is_4bit
from p2pdiloco.models.frozen_base.frozen_experts import num_packable_values
from p2pdiloco.models.memory.capacity import with_length
from p2pdiloco.models.memory.fit import BF16_MIN_PARAMETERS
from p2pdiloco.models.pass_memory import bytes_per_token, measure_passes
from p2pdiloco.models.picture_tower import split_off_tower, tower_of
from p2pdiloco.models.skeleton import config_skeleton, load_skeleton
from p2pdiloco.models.towers import drop_towers, dropped_towers
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import Footprint, GenesisSpec, Manifest, RunSpec, TensorLayout
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.task import task_traits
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


@dataclass(frozen=True, slots=True)
class FootprintProbe:
    """Measures a draft's model, which already has its adapter."""

    inputs: Inputs
    model_kind: LanguageModel
    model: PreTrainedModel
    is_checkpoint_4bit: bool
    genesis: GenesisSpec

    def measure(self, task: TaskName, example_tokens_max: int) -> Footprint:
        """Measures the figures from which each member plans its memory."""
        keeps_logits = self.inputs.workload.has_examples
        counted = probes.measure_footprint(
            self.model, example_tokens_max, keeps_logits=keeps_logits
        )
        return self.completed(counted, task)

    def completed(self, footprint: Footprint, task: TaskName) -> Footprint:
        """Adds the figures of a 4-bit base and of experts, and the memory of whole passes."""
        inputs = self.inputs
        draft = inputs.draft
        model = self.model
        base_is_4bit = self.is_checkpoint_4bit and bool(draft.adapter)
        footprint = footprint.model_copy(update={"base_is_4bit": base_is_4bit})

        if not base_is_4bit:
            experts = num_packable_values(model)
            footprint = footprint.model_copy(update={"num_expert_parameters": experts})
        # RL trains on trees of trajectories, for which passes over plain rows say nothing.
        stores_passes = inputs.workload.has_examples
        if stores_passes or _misleads_short_probe(model):
            footprint = _with_measured_passes(footprint, inputs, model, task, stores_passes)
        return self.model_kind.whole_footprint(footprint, model)

    def longest_trainable(self, task: TaskName, length: int) -> int | None:
        """Returns the longest length, up to `length`, that this machine could train.

        Memory is measured at that length, because the run's own rows may be far shorter.
        """
        longer = Inputs(with_length(self.inputs.draft, length), self.inputs.base)
        num_tokens = length * task_traits(task).num_sequences
        probe = replace(self, inputs=longer)
        run = probe.run_with(probe.measure(task, num_tokens), task)
        return self.inputs.machine.length_max(run, length)

    def run_with(self, footprint: Footprint, task: TaskName) -> RunSpec:
        """Returns the run without its files, which is enough to estimate a member's memory."""
        manifest = Manifest(task=task, footprint=footprint)
        genesis = self.genesis.model_copy(update={"manifest": manifest})
        return self.inputs.draft.model_copy(update={"genesis": genesis})


def sketch_run(inputs: Inputs, task: TaskName) -> RunSpec | None:
    """Returns a fine-tuning run for estimates of memory, without fetching the model's weights.

    Its examples have the draft's full length. It is None if passes cannot be measured.
    """
    probe = _sketch_probe(inputs)
    num_tokens = inputs.draft.data.sequence_length * task_traits(task).num_sequences
    footprint = probe.completed(probes.weights_footprint(probe.model, num_tokens), task)
    return probe.run_with(footprint, task) if footprint.passes else None


def sketch_rl_run(inputs: Inputs) -> RunSpec:
    """Works like `sketch_run` for an RL run, whose footprint has no passes."""
    probe = _sketch_probe(inputs)
    task = inputs.draft.task_name
    return probe.run_with(probe.measure(task, inputs.draft.data.sequence_length), task)


def _sketch_probe(inputs: Inputs) -> FootprintProbe:
    """Returns a probe of the draft's model, built from its config alone."""
    draft = inputs.draft
    kind = VisionLanguageModel() if draft.traits.takes_pictures else LanguageModel()
    model = kind.sketch(inputs)
    if draft.adapter:
        add_adapter(model, draft.adapter, draft.seed)
    shapes = presets.parameter_shapes(model)
    genesis = GenesisSpec(
        num_parameters=presets.num_parameters(model),
        tensors=tuple(TensorLayout(name=name, shape=shape) for name, shape in shapes.items()),
        config=presets.config_table(model),
        state_digests=(),
        manifest=Manifest(task=draft.task_name),
    )
    is_checkpoint_4bit = is_4bit(load_config(str(inputs.model.checkpoint)))
    return FootprintProbe(inputs, kind, model, is_checkpoint_4bit, genesis)


def _misleads_short_probe(model: PreTrainedModel) -> bool:
    """Returns whether the memory per token of a short row is a poor guide to that of a long one."""
    has_eager_attention = model.config.get_text_config()._attn_implementation == "eager"
    return has_eager_attention or probes.is_recurrent(model)


def _with_measured_passes(
    footprint: Footprint,
    inputs: Inputs,
    model: PreTrainedModel,
    task: TaskName,
    stores_passes: bool,
) -> Footprint:
    """Measures the memory of forward and backward passes over long rows, and adds the result.

    With `stores_passes`, the footprint gets the measurements themselves. Otherwise they only
    correct its bytes per token, by which RL plans.
    """
    traits = task_traits(task)
    length = min(
        footprint.example_tokens_max // traits.num_sequences, inputs.draft.data.sequence_length
    )
    try:
        passes = measure_passes(model, length, packs=traits.marks_answers)
    except (AttributeError, LookupError, OSError, RuntimeError, TypeError, ValueError) as error:
        inputs.warnings.append(
            f"the memory of a step is a rough estimate; measuring it failed: {one_line(error)}"
        )
        return footprint
    if stores_passes:
        return footprint.model_copy(update={"passes": passes})
    may_be_half = model.num_parameters() >= BF16_MIN_PARAMETERS
    # Each pass was measured with fused attention allowed (`is_fused`) and forbidden. Only the first
    # kind counts, because a member without fused attention adds its cost to the estimate itself.
    usable = [each for each in passes if each.is_fused and (may_be_half or not each.is_half)]
    return footprint.model_copy(update=bytes_per_token(usable, length))
