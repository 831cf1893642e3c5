"""The check's process becomes a learner that loads nothing, and trains as a fresh one does."""

import asyncio
import weakref
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
from learner_stage import Stage
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint

from benchmarks.harness.daemons import is_running
from benchmarks.harness.launchers import shared_forkserver
from p2pdiloco.models.memory.fit import Device, Fit, Precision, Preferences
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest, Hardware, check_draft
from p2pdiloco_daemon.storage.layout import INNER_CHECKPOINT_FILE
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner.child.preloaded import Preloaded
from p2pdiloco_daemon.training.learner.messages import Ready, StepsDone
from p2pdiloco_daemon.training.learner.supervision.learner import (
    Died,
    LearnerOptions,
    running_learner,
)
from p2pdiloco_daemon.training.learner.supervision.preloader import Preloader
from p2pdiloco_daemon.training.memory import resources

pytestmark = pytest.mark.loopback

NUM_STEPS = 4


async def checked(folder: Path, precision: Precision, *, is_forked: bool = True) -> LearnerOptions:
    """Checks a run, and returns the options of a learner for which the check's process waits."""
    data = DataSpec(source="files", paths=(str(write_chats(folder / "chats.jsonl")),))
    base = write_checkpoint(folder / "base")
    draft = with_defaults(fine_tuning("run", str(base), data, AdapterSpec(), 128))
    hardware = Hardware(device="cpu", precision=precision)
    request = CheckRequest(draft=draft, directory=folder / "run", hardware=hardware)
    preloader = Preloader("cpu")
    found = await check_draft(request, shared_forkserver() if is_forked else None, None, preloader)
    spec = draft.with_genesis(found.genesis)
    return LearnerOptions(
        spec=spec,
        fragments=fragments_of(spec),
        directory=request.directory,
        node_key="node",
        compute=ComputeOptions(preferences=Preferences(precision=precision)),
        forkserver=shared_forkserver(),
        preloader=preloader,
    )


async def first_steps(options: LearnerOptions) -> list[float]:
    """Starts a learner, and returns the loss and the gradient's norm of its first steps."""
    (options.directory / INNER_CHECKPOINT_FILE).unlink(missing_ok=True)
    stage = Stage(options)
    steps: list[StepsDone] = []
    with ThreadPoolExecutor(1) as executor:
        async with running_learner(options, stage.hear, executor) as stage.learner:
            assert isinstance(await stage.next((Ready, Died)), Ready), stage.events
            stage.learner.limit(0)
            stage.install_all(version=0)
            while len(steps) < NUM_STEPS:
                since = len(stage.events)
                stage.learner.limit(sum(each.tokens for each in steps) + 1)
                steps.append(await stage.next(StepsDone, since))
    return [figure for each in steps for figure in (each.loss, each.gradient_norm)]


@pytest.mark.parametrize(
    ("precision", "is_forked", "tolerance"),
    [
        pytest.param("float32", True, 0.0, marks=pytest.mark.slow),
        pytest.param("float32", False, 0.0, marks=pytest.mark.exhaustive),
        # In these, each learner chooses its attention by the clock.
        pytest.param("bf16", True, 0.01, marks=pytest.mark.exhaustive),
        pytest.param("4bit", True, 0.01, marks=pytest.mark.exhaustive),
    ],
)
def test_the_check_goes_on_as_a_learner_that_needs_no_base_and_takes_the_same_steps(
    tmp_path: Path, precision: Precision, is_forked: bool, tolerance: float
) -> None:
    async def scene() -> None:
        options = await checked(tmp_path, precision, is_forked=is_forked)
        weights = RunFiles.in_directory(options.directory).base / "model.safetensors"
        hidden = weights.rename(tmp_path / "hidden")
        steps = await first_steps(options)
        hidden.rename(weights)
        assert options.preloader.free is None
        assert steps == pytest.approx(await first_steps(options), rel=tolerance, abs=0)

    asyncio.run(scene())


@pytest.mark.exhaustive
def test_a_learner_starts_anew_if_the_waiting_process_was_killed(tmp_path: Path) -> None:
    async def scene() -> None:
        options = await checked(tmp_path, "float32")
        assert options.preloader._child
        await options.preloader._child.end(asked_s=0.0)
        await first_steps(options)

    asyncio.run(scene())


@pytest.mark.exhaustive
def test_the_waiting_model_does_not_count_against_the_learner_and_ends_on_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene() -> None:
        options = await checked(tmp_path, "float32")
        spec, compute, free = options.spec, options.compute, options.preloader.free
        cache = resources.write_cache_to_join(spec, compute, None)
        monkeypatch.setattr(resources, "free_host_bytes", lambda: 0)
        await resources.require_resources_to_join(spec, compute, options.directory, free=free)
        resources.require_resources_to_follow(spec, options.directory, free)
        assert resources.write_cache_to_join(spec, compute, None, free=free) == cache

        assert options.preloader._child
        waiting = psutil.Process(options.preloader._child.process.pid)
        await options.preloader.end()
        assert not is_running(waiting) and options.preloader.free is None

    asyncio.run(scene())


@pytest.mark.parametrize("change", [{"precision": "bf16"}, {"num_streamed_layers": 1}])
def test_a_fit_that_needs_another_model_frees_the_loaded_one(change: dict[str, str | int]) -> None:
    fit = Fit("float32", 1)
    model = tiny_model()
    alive = weakref.ref(model)
    preloaded = Preloaded(model, fit, Device(0))
    del model
    assert preloaded.take(replace(fit, **change), "cpu") is None  # type: ignore[arg-type]
    assert alive() is None


def test_the_checkpointing_of_the_test_step_is_undone() -> None:
    fit = Fit("float32", 1, gradient_checkpointing=True)
    model = tiny_model()
    model.activation_checkpointing_enable()
    assert Preloaded(model, fit, Device(0)).take(Fit("float32", 8), "cpu") is model
    assert not (model.is_activation_checkpointing or model.get_input_embeddings()._forward_hooks)
