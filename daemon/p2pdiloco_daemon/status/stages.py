"""The report in which a member tells the owner its stage, and any obstacle.

A report holds only names from fixed lists, and numbers. It therefore cannot disclose a member's
paths, and cannot put a member's words into the owner's terminal.
"""

import math
from collections.abc import Sequence
from enum import Enum
from typing import Annotated, Literal, Self

from pydantic import BaseModel, Field
from rich.filesize import decimal

from p2pdiloco.display import rough_duration
from p2pdiloco.learn.member_result import MemberResult
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.system.progress import EXAMPLE, TENSOR, Meter, count_words, time_left_s

STAGE_PATH = "/v1/stage"

REPORT_BYTES_MAX = 640
"""The largest report. One with a result, or with any other fields, has under 550 bytes."""

REPEAT_S = 60.0
"""A member repeats an unchanged report this often, to show that it is still current."""

_Bytes = Annotated[int, Field(ge=0, le=2**50)]
_Count = Annotated[int, Field(ge=0, le=10**9)]


class MemberStage(Enum):
    """What a member is doing, in the usual order. `words` complete the sentence "Anna is ..."."""

    words: str

    STARTING = "starting", "starting"
    FETCHING_FILES = "fetching_files", "fetching the run's files"
    PREPARING_DATA = "preparing_data", "preparing data"
    FETCHING_BASE = "fetching_base", "fetching the base model"
    FETCHING_MODEL = "fetching_model", "fetching the current weights"
    LOADING = "loading", "loading the model"
    NO_SCRIPT = "no_script", "waiting for a script"
    READY = "ready", "ready to start"
    TRAINING = "training", "training"
    IDLE = "idle", "not training"
    FINISHING = "finishing", "finishing"
    EVALUATING = "evaluating", "evaluating the final model"
    FINISHED = "finished", "finished"
    PAUSED = "paused", "paused"
    STOPPED = "stopped", "stopped"

    def __new__(cls, value: str, words: str) -> Self:
        stage = object.__new__(cls)
        stage._value_ = value
        stage.words = words
        return stage

    @property
    def precedes_training(self) -> bool:
        stages = list(MemberStage)
        return stages.index(self) < stages.index(MemberStage.TRAINING)

    @property
    def is_last(self) -> bool:
        """Whether a member may leave the network in this stage, so that no report follows."""
        return self in (MemberStage.FINISHED, MemberStage.PAUSED, MemberStage.STOPPED)


class MemberObstacle(Enum):
    """What holds a member up, with advice for the owner."""

    words: str
    advice: str

    RELAYED_BASE = (
        "relayed_base",
        "the base model is too large for a free relay, and there is no direct path",
        (
            "Give them a copy for `join --base FOLDER`, or run `p2pdiloco relay INVITE` on a "
            "machine that can be dialed."
        ),
    )
    NO_DONOR = "no_donor", "no peer delivers what it needs"
    DISK_FULL = (
        "disk_full",
        "its disk has too little space",
        "They can free some, or use another `--dir`.",
    )
    DISK_ERROR = "disk_error", "its disk cannot be written"
    MEMORY = "memory", "its machine has too little free memory for this run"
    MEMORY_LIMIT = (
        "memory_limit",
        "its memory limit is too low for this run",
        "They can raise it with `p2pdiloco limit --memory SIZE`.",
    )
    TRAFFIC_LIMIT = (
        "traffic_limit",
        "its traffic limit is too low for this run",
        "They can raise it with `p2pdiloco limit --traffic SIZE/day`.",
    )
    UNSUPPORTED = (
        "unsupported",
        "its installation does not support this run",
        "They need your version of p2pdiloco, and any extension that the run uses.",
    )
    NO_CONSENT = (
        "no_consent",
        "its user has not yet agreed to run your code",
        "Their terminal says how to agree.",
    )
    OWN_DATA = "own_data", "its own data is missing or cannot be read"
    LEARNER_DEAD = "learner_dead", "its learner has crashed"
    LEARNER_STUCK = "learner_stuck", "its learner takes no steps"
    ROLLOUTS_DEAD = "rollouts_dead", "its rollout worker has crashed"
    ISOLATED = "isolated", "it reaches no other member that trains"
    SLOW_UPLINK = "slow_uplink", "its uplink is too slow for the rounds"
    GPU_UNUSED = "gpu_unused", "it uses the CPU, although its machine has a GPU"
    ERROR = "error", "its node has ended with an error"

    def __new__(
        cls, value: str, words: str, advice: str = "Their terminal has the details."
    ) -> Self:
        obstacle = object.__new__(cls)
        obstacle._value_ = value
        obstacle.words = words
        obstacle.advice = advice
        return obstacle


class DownloadProgress(BaseModel, frozen=True):
    """The progress of the file or state that a member is fetching."""

    done_bytes: _Bytes
    total_bytes: _Bytes
    bytes_per_s: _Bytes

    @property
    def words(self) -> str:
        amount = f"{decimal(self.done_bytes)} of {decimal(self.total_bytes)}"
        words = f"{amount} of the current download, at {decimal(self.bytes_per_s)}/s"
        left_s = time_left_s(self.done_bytes, self.total_bytes, self.bytes_per_s)
        return f"{words}, {rough_duration(left_s)} left" if left_s else words


class WorkProgress(BaseModel, frozen=True):
    """The progress of a member's load of the model, or of its result on its own data."""

    unit: Literal["tensor", "example"]
    done: _Count
    total: _Count
    """The total is 0 while nothing has been counted."""
    left_s: _Count
    """The time left, or 0 if that is not known."""
    elapsed_s: _Count

    @classmethod
    def of(cls, meter: Meter) -> Self:
        return cls(
            unit=TENSOR if meter.unit == TENSOR else EXAMPLE,
            done=meter.done,
            total=meter.total or 0,
            left_s=math.ceil(meter.left_s or 0),
            elapsed_s=int(meter.elapsed_s),
        )

    @property
    def words(self) -> str:
        return count_words(self.unit, self.done, self.total, self.left_s, self.elapsed_s)


class Lead(BaseModel, frozen=True):
    """How far a member's earlier model is ahead of the one from which the run has gone on."""

    tokens: Annotated[int, Field(ge=0, lt=2**62)]
    num_merges: Annotated[int, Field(ge=0, lt=2**32)]

    def words(self, unit: str) -> str:
        return plural(self.tokens, unit) if self.tokens else plural(self.num_merges, "merge")


class StageReport(BaseModel, frozen=True):
    """The JSON body that a member posts to `STAGE_PATH` of the bootstrap peer."""

    stage: MemberStage
    obstacle: MemberObstacle | None = None
    download: DownloadProgress | None = None
    work: WorkProgress | None = None
    result: MemberResult | None = None
    """The scores of a finished member on its own data, unless it hides them."""
    lead: Lead | None = None

    def with_work(self, meters: Sequence[Meter]) -> Self:
        """Adds the progress of a load, or of the result that the owner is waiting for."""
        for meter in meters:
            is_awaited = meter.unit == TENSOR or self.stage is MemberStage.EVALUATING
            if is_awaited and not self.result:
                return self.model_copy(update={"work": WorkProgress.of(meter)})
        return self
