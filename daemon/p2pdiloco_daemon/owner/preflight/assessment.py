"""Turns a built run and its test step into the report on what members need and gain."""

import math
import sys
from dataclasses import dataclass

from p2pdiloco.models.memory.fit import Device, Precision, Preferences
from p2pdiloco.models.memory.ladder import plan_fit, smallest_fit
from p2pdiloco.optim.fragment_state import packed_state_bytes
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes import learning_rate_warning, merge_rule_warning
from p2pdiloco.recipes.inner import width_in
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import listed, training_shards
from p2pdiloco_daemon.owner.preflight import report
from p2pdiloco_daemon.owner.preflight.base_precision import machines_in_4bit
from p2pdiloco_daemon.owner.preflight.first_step import FirstStep
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.machines import who_can_join
from p2pdiloco_daemon.owner.preflight.run_forecast import RunForecast
from p2pdiloco_daemon.owner.preflight.run_writing import Built
from p2pdiloco_daemon.training.code_facts import CodeFacts
from p2pdiloco_daemon.training.learner.child.preloaded import Preloaded
from p2pdiloco_daemon.training.memory.estimates import disk_bytes, node_bytes

BALANCING_WARNED = 0.1
"""A balancing loss with at least this weight gets a warning. Usual weights are 0.001 to 0.02."""


@dataclass(frozen=True, slots=True)
class Tried:
    """What the preflight check has measured on the model, rebuilt as a node would build it."""

    logit_difference: float
    step: FirstStep
    balancing_weight: float
    load_s: float
    preloaded: Preloaded | None = None
    """The tested model, if the owner's learner is to go on with it."""


def assess(
    spec: RunSpec,
    built: Built,
    inputs: Inputs,
    *,
    tried: Tried | None,
    forecast: RunForecast | None,
    code: CodeFacts | None,
    gguf: report.GgufFacts | None,
) -> report.Report:
    """Returns the report on a run. `tried` is None if this machine cannot hold the model."""
    step = tried.step.facts if tried else None
    model_facts = _model_facts(spec, built, inputs, tried)
    needs = _needs(spec, step.precision if step else "float32")
    warnings = _warnings(spec, built, inputs, tried)
    return report.Report(
        name=spec.name,
        task=spec.task_name,
        sharing=report.sharing_of(spec),
        model=model_facts,
        data=built.data,
        images=built.images,
        code=code,
        step=step,
        length=inputs.machine.length_facts(spec, inputs.positions(built.config)),
        node=needs,
        machines=who_can_join(spec, needs.download_bytes),
        machines_in_4bit=machines_in_4bit(spec),
        inner_steps=spec.sync.inner_steps,
        merges=forecast.merges if forecast else [],
        method=report.method_of(spec),
        end=report.end_of(spec),
        time=forecast.time if forecast else None,
        gguf=gguf,
        warnings=[warning for warning in warnings if warning],
    )


def _warnings(spec: RunSpec, built: Built, inputs: Inputs, tried: Tried | None) -> list[str | None]:
    """Returns the warnings about data, model and settings, with None for any that do not apply."""
    warnings: list[str | None] = list(inputs.warnings)
    if tried and tried.balancing_weight >= BALANCING_WARNED and inputs.workload.has_examples:
        warnings.append(
            f"the loss includes {tried.balancing_weight:g} times the routers' balancing loss, "
            "which competes with the data; lower router_aux_loss_coef in the model's config"
        )
    warnings.append(learning_rate_warning(spec, width_in(built.config.to_dict())))
    warnings.append(merge_rule_warning(spec))
    return warnings


def _model_facts(
    spec: RunSpec, built: Built, inputs: Inputs, tried: Tried | None
) -> report.ModelFacts:
    assert spec.genesis
    trained = (tensor for tensor in spec.genesis.tensors if not tensor.is_buffer)
    return report.ModelFacts(
        source=inputs.model.checkpoint or "new weights",
        architecture=built.architecture,
        num_trained_parameters=sum(math.prod(tensor.shape) for tensor in trained),
        num_frozen_parameters=spec.footprint.num_frozen_parameters if spec.footprint else 0,
        vocabulary_size=len(inputs.tokenizer) if inputs.draft.traits.has_sequences else None,
        logit_difference=tried.logit_difference if tried else None,
    )


def _needs(spec: RunSpec, precision: Precision) -> report.NodeNeeds:
    """Estimates the memory, disk and download that a node needs.

    The usual memory assumes the precision of the test step, or 16 bits if that step had to fall
    back to 4 bits.
    """
    fastest = "bf16" if precision == "4bit" else precision
    unlimited_device = Device(sys.maxsize, fastest, cpu_threads=1)
    usual_fit = plan_fit(spec, unlimited_device, Preferences())
    file_bytes = sum(file.num_bytes for file in listed(spec))
    later_shard_bytes = sum(shard.num_bytes for shard in training_shards(spec)[1:])
    state_bytes = sum(
        packed_state_bytes(p.size, spec.rounds.stores_momentum) for p in fragments_of(spec)
    )
    return report.NodeNeeds(
        memory_bytes=node_bytes(spec, usual_fit),
        memory_bytes_min=node_bytes(spec, smallest_fit(spec, Preferences())),
        disk_bytes=disk_bytes(spec) + file_bytes,
        download_bytes=state_bytes + file_bytes - later_shard_bytes,
        writes=report.writes_of(spec),
    )
