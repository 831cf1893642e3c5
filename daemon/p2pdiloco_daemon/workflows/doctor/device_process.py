"""The child process that tests the parts of `doctor --device`.

It catches no errors. A GPU's context is often unusable after one, so a new child continues.
"""

import time
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pdiloco.errors import install_command
from p2pdiloco.learn.mixed_precision import fastest_precision
from p2pdiloco.models.hardware.devices import HALVES
from p2pdiloco.models.memory.fit import BF16_MIN_PARAMETERS, USABLE_SHARE, Precision
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.processes.call import serve
from p2pdiloco_daemon.training.learner.fitting import choose_type
from p2pdiloco_daemon.workflows.doctor import sample_runs
from p2pdiloco_daemon.workflows.doctor.comparisons import (
    LIMITS,
    RESNET_HALF_LIMITS,
    Deviations,
    Outcome,
    Speed,
    compare_rollouts,
    compare_training,
    fit_variants,
    measure_speed,
    shortcut_variants,
    try_variants,
)
from p2pdiloco_daemon.workflows.doctor.device_check import TRY_DEVICE, DeviceRequest, advice_for
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level

WORKSPACE_BYTES = 100_000_000
"""The memory allowed beyond the plan and its reserve, for the buffers of kernel libraries."""

RUNS = {
    "text": sample_runs.text,
    "chat": sample_runs.chat,
    "dpo": sample_runs.dpo,
    "pictures": sample_runs.pictures,
    "speed": lambda folder: sample_runs.chat(folder, sample_runs.LARGE),
    "experts": sample_runs.experts,
    "vit": sample_runs.vit,
    "resnet": sample_runs.resnet,
    "rl": sample_runs.rl,
    "rollout": sample_runs.rl,
    "4bit": sample_runs.chat,
}
"""The sample run that each part uses."""

VARIANT_PARTS = ("shortcuts", "fits")
"""The other parts, which compare several ways to take one step."""


def try_part(part: str, device: str, folder: Path) -> Finding:
    """Builds the part's sample run in an empty folder, and tests it on the device."""
    if part == "4bit" and find_spec("bitsandbytes") is None:
        advice = f"install it with: {install_command('bitsandbytes')}"
        return Finding(part, Level.WARNING, "bitsandbytes is not installed", advice)
    if part in VARIANT_PARTS:
        return _try_variants(part, device, folder)
    run = sample_runs.build(RUNS[part], folder)
    if part == "speed":
        return _speed_finding(device, measure_speed(run, device))
    precision = _precision(part, device)
    compare = compare_rollouts if part == "rollout" else compare_training
    return _finding(part, device, precision, compare(run, device, precision))


def _precision(part: str, device: str) -> Precision:
    """Returns the precision that a node would choose for a model of real size."""
    if part == "4bit":
        return "4bit"
    return fastest_precision(BF16_MIN_PARAMETERS, device, time.process_time)


def _finding(part: str, device: str, precision: Precision, found: Deviations) -> Finding:
    limits = LIMITS | (RESNET_HALF_LIMITS if part == "resnet" and precision in HALVES else {})
    figures = ", ".join(f"{name} {_with_unit(name, value)}" for name, value in found.items())
    text = f"{precision}, differences from float32 on the CPU: {figures}"
    # The test is negated so that NaN is beyond every limit.
    beyond = [name for name, value in found.items() if not value <= limits[name]]
    if beyond:
        details = tuple(
            f"{name} may be at most {_with_unit(name, limits[name])}" for name in beyond
        )
        return Finding(part, Level.PROBLEM, text, advice_for(device), details)
    return Finding(part, Level.OK, text)


def _with_unit(name: str, value: float) -> str:
    if name == "update":
        return f"{100 * value:.3g} %"
    units = {"loss": " nats", "evaluation": " nats", "merge": " in a weight"}
    return f"{value:.2g}{units.get(name, '')}"


def _try_variants(part: str, device: str, folder: Path) -> Finding:
    config = sample_runs.TINY if device == "cpu" else sample_runs.WIDE
    run = sample_runs.build(lambda inputs: sample_runs.chat(inputs, config), folder)
    text = f"LoRA on {config['num_hidden_layers']} layers of width {config['hidden_size']}"
    if part == "fits":
        variants = fit_variants(run, device)
    else:
        precision = _precision(part, device)
        variants = shortcut_variants(device, precision)
        text = f"{precision}: {text}"
    outcomes = list(try_variants(run, device, variants))
    remarks = sorted({remark for each in outcomes for remark in each.remarks})
    details = (*map(_describe_outcome, outcomes), *remarks)
    # The test is negated so that NaN is beyond every limit.
    wrong = [each.variant.name for each in outcomes if not each.error <= each.variant.error_max]
    if wrong:
        text = f"{text}: the gradient is wrong with {', '.join(wrong)}"
        return Finding(part, Level.PROBLEM, text, advice_for(device), details)
    if remarks:
        advice = "attach the report to a bug; training is right, but slower than it could be"
        return Finding(part, Level.WARNING, text, advice, details)
    return Finding(part, Level.OK, text, details=details)


def _describe_outcome(outcome: Outcome) -> str:
    variant = outcome.variant
    text = (
        f"{variant.name}: {1000 * outcome.step_s:,.0f} ms for {outcome.num_tokens:,} tokens, "
        f"peak {outcome.peak_bytes / 1e6:,.0f} MB"
    )
    if variant.reference is None:
        return text
    if outcome.error == 0:
        return f"{text}, same gradient as with {variant.reference.name}"
    return f"{text}, gradient {100 * outcome.error:.3g} % from that with {variant.reference.name}"


def _speed_finding(device: str, speeds: list[Speed]) -> Finding:
    text = f"{speeds[0].fit.precision}: LoRA on 135 M parameters, with short chats"
    details = tuple(
        f"batch {each.batch_size}, micro-batch {each.fit.micro_batch_size}: "
        f"{each.tokens_per_s:,.0f} answer tokens/s, peak {each.peak_bytes / 1e9:.2f} GB, "
        f"planned {each.planned_bytes / 1e9:.2f} GB"
        for each in speeds
    ) + tuple(sorted(speeds[-1].remarks))
    if not all(each.tokens_per_s for each in speeds):
        text = f"{text}: a gradient is not finite"
        return Finding("speed", Level.PROBLEM, text, advice_for(device), details)
    exceeds_plan = any(
        USABLE_SHARE * (each.peak_bytes - WORKSPACE_BYTES) > each.planned_bytes for each in speeds
    )
    if exceeds_plan:
        text = f"{text}: it takes more memory than planned"
        advice = "attach the report to a bug; if a node runs out, it takes smaller micro-batches"
        return Finding("speed", Level.WARNING, text, advice, details)
    return Finding("speed", Level.OK, text, details=details)


def _try(request: DeviceRequest, report: Callable[[Finding], None]) -> None:
    choose_type(request.device)
    for part in request.parts:
        with TemporaryDirectory(dir=request.scratch) as folder:
            report(try_part(part, request.device, Path(folder)))


if __name__ == "__main__":
    quiet_libraries()
    serve(TRY_DEVICE, _try)
