"""The rules for problems of this machine: its disk, its GPU and the node's child processes."""

from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.rules.wording import as_sentence
from p2pdiloco_daemon.system.processes.diagnostics import Death

REASON_CHARACTERS_MAX = 400
"""The most characters that are shown of a child's stderr. The status has all in `last_error`."""


def disk(facts: Facts) -> Finding | None:
    """Reports a disk that is full, or that fails for another reason."""
    meanwhile = "The node continues in memory, and" if facts.condition else "The node"
    if facts.is_disk_full or facts.file_lacks_room:
        error = facts.disk_error if facts.is_disk_full else facts.file_problem
        return Finding.of(
            Cause.DISK_FULL,
            "The disk is full.",
            as_sentence(error or ""),
            f"Free some space on the disk of {facts.directory}. "
            f"{meanwhile} writes again by itself as soon as there is room.",
        )
    if facts.disk_error is None:
        return None
    return Finding.of(
        Cause.DISK_ERROR,
        "The checkpoint cannot be written.",
        as_sentence(facts.disk_error),
        f"Check the disk of {facts.directory}. {meanwhile} keeps trying.",
    )


def learner_dead(facts: Facts) -> Finding | None:
    if facts.learner_death is None or not facts.should_train:
        return None
    return Finding.of(
        Cause.LEARNER_DEAD,
        "The learner process has stopped, and is being restarted.",
        _error_summary(facts.learner_death),
        _advice_on_death(facts.learner_death),
    )


def learner_stuck(facts: Facts) -> Finding | None:
    if facts.learner_still_s is None or facts.is_script or not facts.should_train:
        return None
    return Finding.of(
        Cause.LEARNER_STUCK,
        f"The learner has taken no step for more than {facts.learner_still_s:.0f} s.",
        "Its process hangs, was stopped, or is short of CPU time or memory.",
        "The node restarts a learner that hangs. Check whether this machine is overloaded.",
    )


def rollouts_dead(facts: Facts) -> Finding | None:
    if facts.rollouts_death is None:
        return None
    return Finding.of(
        Cause.ROLLOUTS_DEAD,
        "The rollout worker has stopped, and is being restarted.",
        _error_summary(facts.rollouts_death),
        _advice_on_death(facts.rollouts_death),
    )


def gpu_unused(facts: Facts) -> Finding | None:
    if not facts.idle_gpus or facts.condition not in (Condition.TRAINING, Condition.ISOLATED):
        return None
    return Finding.of(
        Cause.GPU_UNUSED,
        "This node trains on the CPU, although the machine has a GPU.",
        as_sentence("; ".join(facts.idle_gpus)),
        "See whether a build of torch fits the GPU (docs/how-to/install.md#which-torch), "
        "or join with `--device cpu` to keep using the CPU.",
    )


def _error_summary(death: Death) -> str:
    """Returns the summary of a child's death as a sentence of bounded length."""
    words = death.summary
    if len(words) > REASON_CHARACTERS_MAX:
        return f"{words[:REASON_CHARACTERS_MAX]}…"
    return f"{words.rstrip('.')}."


def _advice_on_death(death: Death) -> str:
    if death.may_lack_memory:
        return "If this keeps happening, close other programs or give the node more memory."
    return "The cause is on this machine. Once you have fixed it, the node recovers by itself."
