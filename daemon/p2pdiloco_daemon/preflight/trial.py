"""Tries a draft as a node would run it: same logits, and one training step."""

import gc
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from pathlib import Path

import numpy as np
import torch
from platformdirs import user_cache_path
from safetensors import SafetensorError
from transformers import PreTrainedModel

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.learn.inner_loop import InnerLoop, is_out_of_memory
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.models.fit import Device, Preferences, plan_fit, smallest_fit
from p2pdiloco.models.presets import num_parameters
from p2pdiloco.models.probes import require_same_logits
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.fragment_state import packed_state_bytes
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes import learning_rate_warning, merge_rule_warning
from p2pdiloco.recipes.inner import width_in
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, listed, training_shards
from p2pdiloco.spec.signed import canonical_bytes, spec_from_bytes
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.rl.rules import rulebook_of, step_of
from p2pdiloco_daemon.limits.estimates import disk_bytes, node_bytes
from p2pdiloco_daemon.preflight import prospects, report
from p2pdiloco_daemon.preflight.build import build_run
from p2pdiloco_daemon.preflight.decoding import require_decodable
from p2pdiloco_daemon.preflight.inputs import Inputs
from p2pdiloco_daemon.preflight.launch import OUT_OF_MEMORY, TRIAL, TrialRequest
from p2pdiloco_daemon.preflight.merge_costs import merge_costs
from p2pdiloco_daemon.preflight.own_task import try_task
from p2pdiloco_daemon.preflight.run_writing import Built
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.memory import free_memory_bytes
from p2pdiloco_daemon.system.processes.call import serve

TRIAL_IMAGES = 8
"""A step on one image says little about the time of a batch, and skips batch normalization."""


def try_draft(request: TrialRequest) -> report.Checked:
    """Builds the run in the request's directory and tries it; UserError if it cannot be trained."""
    segments, files = _segments_folder(request), RunFiles.in_directory(request.directory)
    inputs = Inputs(request.draft, request.base, segments)
    shutil.rmtree(files.root, ignore_errors=True)  # left by an attempt that was never signed
    with _as_user_errors(request.directory):
        built = build_run(inputs, request.directory, is_kept=request.is_kept)
        gc.collect()  # frees the original model before the copy is built
        spec = spec_from_bytes(canonical_bytes(built.spec))
        code = try_task(files.localized(spec), files, inputs) if spec.code_digest else None
        task = open_task(spec, files)
        model = task.model(built.precision)
        set_weights(model, spec, genesis_anchors(request.directory, spec))
        difference = require_same_logits(model, task.probe(model), built.logits)
        if spec.traits.rolls_out and not code:
            _require_room_for_answers(files.localized(spec))
        step = _take_step(built, files, model)
        model_facts = _model_facts(inputs, model, difference)  # the engine freezes the model
        if spec.traits.rolls_out:
            require_decodable(model, spec)
    if segments:
        shutil.rmtree(segments, ignore_errors=True)
    if spec.data.source == "own":
        shutil.rmtree(files.data, ignore_errors=True)
    width = width_in(model.config.to_dict())
    step_tokens = _step_tokens(spec, built)
    outlook = _outlook(spec, built, model_facts, step.step_s)
    found = report.Report(
        name=spec.name,
        task=spec.task_name,
        sharing=report.sharing_of(spec),
        model=model_facts,
        data=built.data,
        images=built.images,
        code=code,
        step=step,
        node=_needs(spec),
        inner_steps=spec.sync.inner_steps,
        merges=merge_costs(spec, step.step_s, prospects.run_s_of(spec, step.step_s, step_tokens)),
        method=report.method_of(spec),
        end=report.end_of(spec),
        outlook=outlook,
        warnings=[
            *inputs.warnings,
            *filter(None, [learning_rate_warning(spec, width), merge_rule_warning(spec)]),
            *filter(None, [prospects.prospect_warning(spec, each) for each in outlook[:1]]),
        ],
    )
    assert spec.genesis
    return report.Checked(genesis=spec.genesis, report=found)


def _segments_folder(request: TrialRequest) -> Path | None:
    """Returns a place that outlives an interruption, as the directory of a mere check does not."""
    if request.is_kept:
        return request.directory / "genesis" / "tokenized"
    with suppress(RuntimeError):  # the user has no home
        if (cache := user_cache_path("p2pdiloco")).is_absolute():
            return cache / "tokenized" / request.draft.name
    return None


@contextmanager
def _as_user_errors(directory: Path) -> Iterator[None]:
    """Converts the many exception types with which model code reports an invalid configuration."""
    try:
        yield
    except (OSError, SafetensorError) as error:
        raise UserError(
            f"the run cannot be written to {directory}: {one_line(error)}; make room, or choose "
            "another place (bootstrap: --dir; check: TMPDIR)"
        ) from error
    except (
        ArithmeticError,
        AssertionError,
        AttributeError,
        ImportError,
        LookupError,
        MemoryError,
        RuntimeError,
        TypeError,
        ValueError,
    ) as error:
        if is_out_of_memory(error):
            raise UserError(OUT_OF_MEMORY) from error
        raise UserError(
            f"the model fails in a trial, as it would on every node ({type(error).__name__}: "
            f"{one_line(error)}); check its configuration, such as the numbers of heads"
        ) from error


class _CountingStream:
    """Stands in for data that the owner does not have: rollouts, or the members' own."""

    cursor = 0

    def __init__(self, length: int) -> None:
        self._tokens = np.arange(min(length, 256), dtype=np.int64) % 32

    def next_batch(self, batch_size: int) -> np.ndarray:
        return np.tile(self._tokens, (batch_size, 1))


def _take_step(built: Built, files: RunFiles, model: PreTrainedModel) -> report.StepFacts:
    inner = built.spec.inner
    size = min(inner.batch_size, TRIAL_IMAGES) if built.images else 1
    spec = built.spec.model_copy(update={"inner": inner.model_copy(update={"batch_size": size})})
    fit = plan_fit(spec, Device(free_memory_bytes("cpu")), Preferences(precision=built.precision))
    trainer: LocalModel
    if spec.traits.rolls_out or (spec.manifest and not built.data):
        stream = _CountingStream(spec.data.sequence_length)
        trainer = InnerLoop(model, stream, spec.inner, fragments_of(spec), fit=fit)
    else:
        trainer = open_task(spec, files).trainer(model, "check", "cpu", fit)
    started = time.process_time()
    result = trainer.step()
    if not result.tokens:
        raise UserError(f"the first step's gradient is not finite (loss {result.loss:.3g})")
    step_s = (time.process_time() - started) * inner.batch_size / size
    return report.StepFacts(loss=result.loss, step_s=step_s)


def _step_tokens(spec: RunSpec, built: Built) -> float:
    """Returns the tokens that a step counts towards the end; of conversations, only answers."""
    if spec.task_name == "chat" and built.data:
        return spec.inner.batch_size * built.data.num_targets / built.data.num_examples
    return spec.step_tokens_max


def _outlook(
    spec: RunSpec, built: Built, model: report.ModelFacts, step_s: float
) -> list[prospects.Prospect]:
    """Returns forecasts for members like this machine, and then for gaming cards."""
    if spec.traits.rolls_out or not spec.end_tokens:
        return []
    counted = passed = _step_tokens(spec, built)
    if built.images:
        passed *= built.images.height * built.images.width / prospects.PIXELS_PER_TOKEN
    elif built.data:
        passed *= built.data.num_tokens / built.data.num_targets
    size = model.num_trained_parameters + model.num_frozen_parameters
    return [
        prospects.prospect_of(spec, "CPU threads like this one", step_s, counted),
        prospects.prospect_of(spec, "gaming cards", prospects.card_step_s(size, passed), counted),
    ]


def _require_room_for_answers(spec: RunSpec) -> None:
    if min(step_of(rulebook_of(spec, "genesis", 0)).prompt_tokens) >= spec.data.sequence_length:
        raise UserError(
            f"data.sequence_length {spec.data.sequence_length}, of a whole trajectory, leaves no "
            "room for an answer after the prompt of any task; give it more"
        )


def _model_facts(inputs: Inputs, model: PreTrainedModel, difference: float) -> report.ModelFacts:
    return report.ModelFacts(
        source=inputs.model.checkpoint or "new weights",
        architecture=type(model).__name__,
        num_trained_parameters=num_parameters(model),
        num_frozen_parameters=model.num_parameters() - num_parameters(model),
        vocabulary_size=len(inputs.tokenizer) if inputs.draft.traits.has_sequences else None,
        logit_difference=difference,
    )


def _needs(spec: RunSpec) -> report.NodeNeeds:
    roomy = plan_fit(spec, Device(sys.maxsize, cpu_threads=1), Preferences())
    file_bytes = sum(file.num_bytes for file in listed(spec))
    later_bytes = sum(shard.num_bytes for shard in training_shards(spec)[1:])
    state_bytes = sum(packed_state_bytes(p.size, spec.stores_momentum) for p in fragments_of(spec))
    return report.NodeNeeds(
        memory_bytes=node_bytes(spec, roomy),
        memory_bytes_min=node_bytes(spec, smallest_fit(spec, Preferences())),
        disk_bytes=disk_bytes(spec) + file_bytes,
        download_bytes=state_bytes + file_bytes - later_bytes,
        writes=report.writes_of(spec),
    )


if __name__ == "__main__":
    quiet_libraries()
    torch.set_num_threads(1)
    with redirect_stdout(sys.stderr):
        serve(TRIAL, lambda request, _: try_draft(request))
