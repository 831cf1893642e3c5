"""Shows a peer's problems and its progress: as a live bar in a terminal, and as lines in a log.

Everything here is derived from the `Status`, which is polled once a second. Its findings are the
conditions that apply to the peer now, such as training or a full disk. The `Cause` of each says
whether it is a problem.

A node with its own output runs `show_progress`. One that another program has started runs
`log_problems` instead.

With `--json`, `print_progress` and `print_result` also give the status as events.
"""

import asyncio
import logging
import math
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pdiloco.display import printable, rough_duration, short_id
from p2pdiloco.protocol.names import DEFAULT_INVITE
from p2pdiloco_daemon.status.figures import change_words, plural, speed_words
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.stages import MemberStage
from p2pdiloco_daemon.status.view import JsonObject, Member, NodeState, Remaining, Run, Status
from p2pdiloco_daemon.status.whole_run import Evaluation
from p2pdiloco_daemon.system.log_file import write_to_log_file
from p2pdiloco_daemon.system.private_text import printable_message, unmarked
from p2pdiloco_daemon.system.progress import BYTE, LiveBar, live_line, stopwatch_time
from p2pdiloco_daemon.system.terminal import (
    ESSENTIAL,
    REPORTED_CAUSE,
    is_printing_events,
    print_event,
)

POLL_S = 1.0
LOG_EVERY_S = 30.0
"""The interval at which progress is logged. A day of these lines takes 300 kB."""
LOG_NEWS_S = 5.0
"""A change of what the peer is doing is logged sooner, but no more often than this."""

STILL_S = 15.0
"""A terminal's line that has not changed for this long gets a clock, as during a slow step."""

PROBLEM_POLLS = 5
"""A problem is logged once it has lasted for this many polls. That leaves out the brief problems of
a machine that has just woken up."""
REPEAT_POLLS = 300
"""A problem that comes back within this many polls is not logged again."""

WARNINGS_KEPT = 8
"""The number of recent warnings that are kept, so that a problem's detail does not repeat them."""

NAMES_MAX = 6
"""The most members that the line names, because more would not fit. The status page lists all."""

_AT_WORK = (Cause.TRAINING, Cause.ALONE, Cause.ISOLATED, Cause.FOLLOWING)
"""The causes under which the peer trains, or follows the training of others."""

_TOLD_ONCE = (Cause.LITTLE_GAIN,)
"""The causes that judge the whole run. Each is logged only once, and is not in the bar's label."""
EVENT_POLL_S = 2.0
"""The shortest interval between `progress` events, of which a night thus has at most 15,000."""


logger = logging.getLogger(__name__)


class ProblemLog(logging.Handler):
    """Logs each problem that the page shows once, as a warning, which also reaches a supervisor.

    The part that has found a problem may already have logged it. To avoid repeating that, this
    class is also a logging handler, and sees the other warnings.
    """

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._warnings: deque[str] = deque(maxlen=WARNINGS_KEPT)
        self._num_polls = 0
        self._ages: dict[Cause, int] = {}
        """For each current cause, the number of consecutive polls in which it was found."""
        self._known_until: dict[Cause, float] = {}
        """For each reported cause, the last poll in which it is not reported again."""

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Receives the process's warnings during the block."""
        logging.getLogger().addHandler(self)
        try:
            yield
        finally:
            logging.getLogger().removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """Remembers a warning from elsewhere. One that names a cause counts as its report."""
        cause = getattr(record, REPORTED_CAUSE, None)
        if cause:
            self._known_until[Cause[cause]] = self._num_polls + REPEAT_POLLS
        elif record.name != logger.name:
            with suppress(TypeError, ValueError):  # The log's own handler reports a bad format.
                self._warnings.append(record.getMessage().lower())

    def _new_detail(self, finding: Finding) -> str:
        """Returns those sentences of the finding's detail that no recent warning contains."""
        if finding.detail != unmarked(finding.detail):  # Splitting might unmark a private part.
            return finding.detail
        said = "\n".join(tuple(self._warnings))
        # This splits at each space that follows a full stop.
        sentences = re.split(r"(?<=\.) ", finding.detail)
        return " ".join(each for each in sentences if each.lower().rstrip(".") not in said)

    def update(self, status: Status) -> None:
        """Logs the problems in `status` that have lasted long enough, and were not reported yet."""
        self._num_polls += 1
        self._ages = {each.cause: self._ages.get(each.cause, 0) + 1 for each in status.findings}
        for each in status.findings:
            # An attached script that takes no steps may only be evaluating, but it may also hang.
            needs_user = each.cause.is_problem or each.cause is Cause.SCRIPT_RESTS
            if needs_user and self._ages[each.cause] >= PROBLEM_POLLS:
                if self._num_polls > self._known_until.get(each.cause, 0):
                    words = filter(None, (each.headline, self._new_detail(each), each.advice))
                    logger.warning("%s", printable_message(" ".join(words)))
                quiet_polls = math.inf if each.cause in _TOLD_ONCE else REPEAT_POLLS
                self._known_until[each.cause] = self._num_polls + quiet_polls


async def show_progress(read_status: Callable[[], Status]) -> None:
    """Redraws the progress at each poll, and now and then logs it if it has changed.

    Where a terminal shows the progress, the logged line goes only to the log file.
    """
    now = asyncio.get_running_loop().time
    problems = ProblemLog()
    logged = ""
    logged_at = now()
    logged_activity = None
    last_line = ""
    changed_at = now()
    with live_line() as show, problems.listening():
        while True:
            await asyncio.sleep(POLL_S)
            status = read_status()
            problems.update(status)
            line = line_of(status)
            if line != last_line:
                last_line = line
                changed_at = now()
            is_drawn = show(drawing_of(status, still_s=now() - changed_at))
            activity = [each.cause for each in status.findings], _is_at_work(status)
            pause_s = LOG_EVERY_S if activity == logged_activity else LOG_NEWS_S
            if line not in ("", logged) and now() >= logged_at + pause_s:
                if is_drawn:
                    write_to_log_file(line)
                else:
                    logger.info("%s", line, extra=ESSENTIAL)
                logged = line
                logged_at = now()
                logged_activity = activity


async def log_problems(read_status: Callable[[], Status]) -> None:
    """Logs the node's problems, as `show_progress` does, but not its progress."""
    problems = ProblemLog()
    with problems.listening():
        while True:
            await asyncio.sleep(POLL_S)
            problems.update(read_status())


def line_of(status: Status) -> str:
    """Returns the progress as one line of text.

    It has the figures while there is training, and otherwise the status's sentence and the work
    that is under way. It is empty once nothing is left but the export, which draws its own bars.
    """
    if _has_figures(status):
        bar = bar_of(status)
        return f"{bar.label}: {bar.figures}, {bar.details}"
    if status.state is NodeState.FINISHED and status.remaining in (None, Remaining.EXPORT):
        return ""
    # The sentence of a run that waits for its start names the members' stages itself.
    is_waiting = any(each.cause is Cause.AWAITING_START for each in status.findings)
    work = list(_work(status))
    sentences = [f"{each}." for each in (*work, *_busy_members(status, not is_waiting))]
    if status.remaining and work:  # The name of the work says as much as the sentence.
        return " ".join(sentences)
    return " ".join([printable_message(status.sentence), *sentences])


def drawing_of(status: Status, still_s: float = 0.0) -> str | LiveBar:
    """Returns what a terminal shows, where `line_of` has not changed for `still_s`."""
    clock = f" (no change for {stopwatch_time(still_s)})" if still_s >= STILL_S else ""
    if _has_figures(status):
        bar = bar_of(status)
        return bar._replace(details=bar.details + clock)
    line = unmarked(line_of(status))
    has_bar = any(each.unit == BYTE for each in status.progress)
    return line + clock if line and not has_bar else line


def bar_of(status: Status) -> LiveBar:
    """Returns the progress bar of a peer that trains, or follows a run in which others do."""
    members = "; ".join(
        [_members(status), *_work(status), *_loading_members(status), *_busy_members(status)]
    )
    return LiveBar(
        label=", ".join(each.label for each in status.findings if each.cause not in _TOLD_ONCE),
        percent=status.completion.percent if status.completion else None,
        figures=", ".join(_progress(status)),
        details=", ".join(filter(None, (*losses_of(status), members))),
    )


def losses_of(status: Status) -> Iterator[str]:
    """Yields the newest figures that say how good the model is.

    The owner's node, which alone has an `overview`, shows its evaluations too. In an RL run, which
    alone has `learning`, the reward takes the place of the training loss.
    """
    if status.learning:
        if status.learning.reward is not None:
            yield f"reward {status.learning.reward:.3f}"
    elif status.overview:
        if status.overview.has_learner and status.overview.training_loss is not None:
            yield f"training loss {status.overview.training_loss:.3f}"
    elif status.learner.loss is not None:
        yield f"training loss {status.learner.loss:.3f} at step {status.learner.step:,}"
    if status.overview:
        yield from _evaluations(status.overview.evaluation, status.run)


def print_result(status: Status, paths: Mapping[str, Path]) -> None:
    """Prints the `result` event of a finished node, with the folders that it has exported."""
    if not is_printing_events():
        return
    document = status.to_json()
    print_event(
        "result",
        run={"id": status.run.id, "name": status.run.name},
        is_final=bool(status.completion and status.completion.is_final),
        result=document["result"],
        results=document["results"],
        directory=status.directory,
        paths={name: str(path.absolute()) for name, path in paths.items()},
    )


async def print_progress(read_status: Callable[[], Status]) -> None:
    """Prints each change of the progress, until cancelled. It returns if no events are wanted."""
    printed = None
    while is_printing_events():
        progress = _progress_of(read_status())
        if progress != printed:
            print_event("progress", **progress)
            printed = progress
        await asyncio.sleep(EVENT_POLL_S)


def _evaluations(evaluation: Evaluation, run: Run) -> Iterator[str]:
    count = evaluation.num_examples
    sample = f" on {plural(count, 'example')}" if count else ""
    if evaluation.loss_change is not None:
        change = change_words(evaluation.loss_change)
        yield f"{run.scored_on} loss {change} than before training{sample}"
    elif evaluation.curve:
        tokens, loss = evaluation.curve[-1]
        if evaluation.loss is not None:  # The final result may be of more examples.
            loss = evaluation.loss
        when = "" if tokens else " at the start"
        yield f"{run.scored_on} loss {loss:.3f}{sample}{when}"
    if evaluation.accuracy is not None:
        yield f"{run.accuracy_name} {evaluation.accuracy:.0%}"
    if evaluation.reward_curve:
        tokens, reward = evaluation.reward_curve[-1]
        yield f"held-out reward {reward:.3f}{sample}{'' if tokens else ' at the start'}"


def _has_figures(status: Status) -> bool:
    is_over = status.state is NodeState.FINISHED or status.remaining
    return not is_over and _is_at_work(status)


def _is_at_work(status: Status) -> bool:
    """Returns whether the peer trains or follows training, and already has a speed to show."""
    has_speed = (status.overview or status.learner).tokens_per_s
    return bool(has_speed) and any(each.cause in _AT_WORK for each in status.findings)


def _progress(status: Status) -> Iterator[str]:
    """Yields how far the run is, the time left, and the speed of all members, as far as known."""
    done = status.completion
    if done is None:
        return
    unit = status.run.unit
    if done.percent is None or not done.end_tokens:
        yield f"{plural(done.tokens_merged, unit)} merged"
    else:
        yield f"{done.percent:g} %"
        yield "time left unknown" if done.left_s is None else f"{rough_duration(done.left_s)} left"
    if done.tokens_per_s:
        yield speed_words(done.tokens_per_s, unit)


def _members(status: Status) -> str:
    names = [
        _name_of(each, status) for each in status.members if each.alive and not each.is_loading
    ]
    listed = ", ".join(names[:NAMES_MAX])
    if len(names) > NAMES_MAX:
        listed += f" and {len(names) - NAMES_MAX} more"
    return f"{plural(len(names), 'member')}: {listed}" if names else "no members"


def _work(status: Status) -> Iterator[str]:
    """Describes the owner's pause, and the work under way that has no bar of its own in bytes."""
    pause = status.own_control.pause if status.own_control else None
    if pause and status.state is not NodeState.PAUSED and not status.remaining:
        yield f"This machine: {pause.sentence.removesuffix('.')}"
    for each in status.progress:
        if each.unit != BYTE:
            yield f"{each.what}: {each.words}"


def _loading_members(status: Status) -> list[str]:
    """Names the members that load, unless `_busy_members` has their progress."""
    accounts = status.overview.accounts if status.overview else ()
    counted = {each.peer for each in accounts if each.is_joining or each.work}
    loading = [each for each in status.members if each.is_loading and each.peer not in counted]
    return [f"{_name_of(each, status)} is loading" for each in loading[:NAMES_MAX]]


def _busy_members(status: Status, names_stages: bool = True) -> Iterator[str]:
    """Yields how far the members are that join, load or evaluate. Only the owner knows that."""
    accounts = status.overview.accounts if status.overview else ()
    busy = [each for each in accounts if each.is_joining or each.work]
    for each in busy[:NAMES_MAX]:
        invite_name = None if each.invite_name == DEFAULT_INVITE else each.invite_name
        name = printable(invite_name or short_id(each.peer))
        progress = each.download or each.work
        if names_stages and each.stage != MemberStage.FINISHED.words:
            detail = each.obstacle or progress
            yield f"{name} is {each.stage} ({detail})" if detail else f"{name} is {each.stage}"
        elif progress:
            yield f"{name}: {progress}"


def _name_of(member: Member, status: Status) -> str:
    """Returns a member's name.

    One without a name goes by its invite's name on the bootstrap peer, which alone knows that, and
    by its short id elsewhere.
    """
    if member.is_self:
        return "you"
    has_own_name = member.name not in ("", short_id(member.peer))
    if has_own_name:
        return printable(member.name)
    invite_name = member.invite_name if status.overview else None
    return printable(invite_name or short_id(member.peer))


def _progress_of(status: Status) -> JsonObject:
    """Returns the fields of a `progress` event, by their names in the status's JSON."""
    document = status.to_json()
    completion = document["completion"] or {}
    evaluation = document["overview"]["evaluation"] if document["overview"] else {}
    return {
        **{name: document[name] for name in ("state", "sentence", "remaining")},
        **{
            name: completion.get(name)
            for name in ("tokens_merged", "end_tokens", "percent", "left_s")
        },
        "held_out_loss": evaluation.get("loss"),
        "held_out_reward": evaluation.get("reward"),
    }
