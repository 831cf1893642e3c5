"""Measures the memory footprint of a language model, which a run's manifest tells the members."""

from dataclasses import dataclass, replace

from transformers import PreTrainedModel

from p2pdiloco.errors import one_line
from p2pdiloco.models import presets, probes
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_config
from p2pdiloco.models.frozen_base.four_bit import is_4bit
from p2pdiloco.models.frozen_base.frozen_experts import num_packable_values
from p2pdiloco.models.memory.capacity import with_length
from p2pdiloco.models.memory.fit import BF16_MIN_PARAMETERS
from p2pdiloco.models.pass_memory import bytes_per_token, measure_passes
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import Footprint, GenesisSpec, Manifest, RunSpec, TensorLayout
from p2pdiloco.spec.traits import task_traits
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.model_kinds import LanguageModel, VisionLanguageModel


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
