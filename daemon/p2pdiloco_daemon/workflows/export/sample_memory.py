"""Estimates the memory in which `sample` and `eval` can run an exported model.

It uses the learner's estimates, so a model can be run on the machine that has trained it. Those
take a run's spec, which an export lacks, so `run_of` makes up one in which training costs nothing.
"""

from itertools import product

from transformers import PretrainedConfig

from p2pdiloco.models.adapters import linear_layers
from p2pdiloco.models.frozen_base.four_bit import is_4bit
from p2pdiloco.models.frozen_base.frozen_experts import num_packable_values
from p2pdiloco.models.hardware.accelerators import traits_of
from p2pdiloco.models.memory.fit import (
    USABLE_SHARE,
    Fit,
    frozen_bytes,
    host_embedding_bytes,
    learner_bytes,
)
from p2pdiloco.models.presets import config_table
from p2pdiloco.models.skeleton import meta_model
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco.spec.genesis import Cost, Footprint, GenesisSpec, Manifest, PassMemory, TensorLayout
from p2pdiloco_daemon.owner.preflight.model_placement import ModelPlacement

_FREE = Cost(fixed=0, per_token=0, per_pair=0)
_FREE_PASSES = tuple(
    PassMemory(
        is_half=is_half,
        is_fused=is_fused,
        kept=_FREE,
        peak=_FREE,
        checkpointed_kept=_FREE,
        checkpointed_peak=_FREE,
        padding_tokens=0,
    )
    for is_half, is_fused in product((False, True), repeat=2)
)


def needed_bytes(run: RunSpec, adapter_bytes: int, placement: ModelPlacement) -> int:
    """Returns the bytes that the model needs. `find_placement` demands spare memory on top of them.

    The cache of keys and values needs that spare memory only after the model is loaded. Loading may
    therefore fill the device, as it may for a learner.
    """
    traits = traits_of(placement.device).without_fp16()
    precision = placement.precision
    held = frozen_bytes(run, precision, traits) - host_embedding_bytes(run, precision, traits)
    loading = learner_bytes(run, Fit(precision, 1), traits) + adapter_bytes
    return max(held, int(USABLE_SHARE * loading))


def run_of(config: PretrainedConfig) -> RunSpec:
    """Returns a made-up LoRA run on this model, whose adapter and passes take almost no memory."""
    model = meta_model(config).requires_grad_(False)
    matrices = (each.get_parameter("weight") for each in linear_layers(model).values())
    footprint = Footprint(
        num_frozen_parameters=model.num_parameters(),
        num_quantizable_parameters=sum(each.numel() for each in matrices),
        num_expert_parameters=0 if is_4bit(config) else num_packable_values(model),
        base_is_4bit=is_4bit(config),
        activation_bytes_per_token=1,
        checkpointed_bytes_per_token=1,
        example_tokens_max=1,
        passes=_FREE_PASSES,
    )
    genesis = GenesisSpec(
        num_parameters=1,
        tensors=(TensorLayout(name="adapter", shape=(1,)),),
        config=config_table(model),
        state_digests=(),
        manifest=Manifest(task="text", files=(), footprint=footprint, versions={}),
    )
    draft = with_defaults(fine_tuning("sample", "export", DataSpec(), AdapterSpec()))
    return draft.model_copy(update={"genesis": genesis})
