"""Runs the preflight checks in child processes, whose exit frees the model's memory.

It declares the requests and replies of `draft_check`, `survey` and `gguf_check`.
"""

import signal
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from types import NoneType

import psutil
from pydantic import BaseModel, Field, field_validator
from rich.console import Console

from p2pdiloco.errors import UserError
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco.spec.section import AWAITS_RECIPE
from p2pdiloco_daemon.owner.preflight.forecast import MEMBERS
from p2pdiloco_daemon.owner.preflight.report import Checked, GgufFacts
from p2pdiloco_daemon.system.gguf_converter import START_S
from p2pdiloco_daemon.system.output import queuing_children
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
)
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner.supervision.preloader import Preloader

OUT_OF_MEMORY = (
    "there is not enough memory for this model; describe a smaller one, close other programs, or "
    "start the run on a larger machine"
)


class OwnNode(BaseModel, frozen=True):
    """The options of the node that `train` will start, as far as they decide memory and speed."""

    compute: ComputeOptions = ComputeOptions()
    devices: str | None = None
    """The value of `--devices`, from which the check chooses those of `compute`."""
    limit_bytes: int | None = None
    """The value of `--memory`."""
    num_threads: int | None = None
    """The value of `--threads`."""
    is_required: bool = False
    """Whether the owner has given any option for the node, and so expects it to train."""
    is_unattended: bool = False
    """Whether the command has no terminal, so that nobody could correct it."""
    chooses_length: bool = False
    """Whether the check may lower `data.sequence_length`, because the owner has given none."""


class Hardware(BaseModel, frozen=True):
    """The device and precision with which the owner's node will train. The test step uses them."""

    device: str = "auto"
    precision: Precision | None = None
    """If this is None, the test step uses the precision that a member would choose."""
    node: OwnNode | None = None
    """The node that must be able to train the run, or None if the owner starts none."""


ANY_HARDWARE = Hardware()


class CheckRequest(BaseModel):
    """Asks a child process to build a draft and to test it."""

    draft: RunSpec
    directory: Path
    """The directory in which the run is built. The caller must own it, since files are replaced."""
    base: Path = Path()
    """The directory to which the draft's paths are relative."""
    is_kept: bool = True
    """Whether the run will be served from the directory, and not only checked."""
    num_members: int = MEMBERS
    """The expected number of members, for which the report forecasts the run's duration."""
    hardware: Hardware = ANY_HARDWARE
    began_at: float = Field(default_factory=time.time)
    """The Unix time of the owner's command, from which that forecast counts."""
    preloader_device: str | None = None
    """If the base is tested on this device, the process keeps it and waits to become a learner."""


OnBase = Callable[[BaseFiles], Awaitable[None]]
"""Takes the files of the base, as soon as the check knows them."""

DRAFT_CHECK = ChildFunction(
    "p2pdiloco_daemon.owner.preflight.draft_check", CheckRequest, BaseFiles, Checked
)


class SurveyRequest(BaseModel):
    """Asks a child process to choose a draft's settings from a sample of its data."""

    draft: RunSpec
    base: Path
    fixed: list[str] = []
    """The keys that the owner has set, which the survey must not change."""

    @field_validator("draft", mode="before")
    @classmethod
    def _without_recipe(cls, draft: object) -> RunSpec:
        """Validates a draft that awaits its recipe, whose omitted keys need not fit the rest."""
        return RunSpec.model_validate(draft, strict=False, context=AWAITS_RECIPE)


class Survey(BaseModel):
    """The settings that a sample of the data calls for, and the reasons in words."""

    task: str | None
    sequence_length: int
    class_names: bool = False
    targets: tuple[str, ...] = ()
    """The new value of `adapter.targets`. It is empty if the draft's value needs no change."""
    epochs: int | None = None
    loads_in_4bit: bool = False
    """Whether an RL draft should get `rl.load_in_4bit`."""
    notes: list[str]
    reading: list[str] = []
    """The first example as it is read and learnt, if the reader has interpreted the rows."""


def with_targets(draft: RunSpec, targets: tuple[str, ...]) -> RunSpec:
    """Returns the draft with the `targets` of a survey."""
    if not (draft.adapter and targets):
        return draft
    adapter = draft.adapter.model_copy(update={"targets": targets})
    return draft.model_copy(update={"adapter": adapter})


SURVEY = ChildFunction("p2pdiloco_daemon.owner.preflight.survey", SurveyRequest, NoneType, Survey)

GGUF_CHECK = ChildFunction("p2pdiloco_daemon.owner.preflight.gguf_check", Path, NoneType, GgufFacts)


async def require_gguf(directory: Path, forkserver: Forkserver | None = None) -> GgufFacts:
    """Returns what `export --gguf` needs for this peer's run. Raises UserError if it would fail."""
    timeouts = Timeouts(total_s=2 * START_S)
    facts = await call_in_child(GGUF_CHECK, directory, timeouts, forkserver=forkserver)
    if facts.problem:
        raise UserError(facts.problem)
    return facts


async def check_draft(
    request: CheckRequest,
    forkserver: Forkserver | None = None,
    on_base: OnBase | None = None,
    preloader: Preloader | None = None,
) -> Checked:
    """Builds and tests the run in a child process. Raises UserError if it cannot be trained.

    If that process can become the owner's learner, it is left running in `preloader`.
    """
    place = preloader or Preloader()
    began_at = psutil.Process().create_time()
    request = request.model_copy(update={"began_at": began_at, "preloader_device": place.device})
    try:
        with queuing_children():
            return await call_in_child(
                DRAFT_CHECK,
                request,
                on_progress=on_base,
                forkserver=forkserver,
                shares_stderr=True,
                keep=lambda child, checked: place.keep(child, checked.free_before),
            )
    except UserError as error:
        raise UserError(private(error)) from error
    except ChildFailed as error:
        if error.exit_code == -signal.SIGKILL:
            raise UserError(f"the preflight check was killed; probably {OUT_OF_MEMORY}") from error
        raise UserError(f"the preflight check failed: {private(error)}; see above") from error
    finally:
        with suppress(OSError):  # the terminal may be gone
            Console(stderr=True).show_cursor()  # a progress bar that was killed leaves it hidden
