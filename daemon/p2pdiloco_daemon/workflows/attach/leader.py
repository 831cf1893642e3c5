"""Serves a node's commands at the step boundaries of a script's rank 0.

A script that has called `attach` takes the place of the node's learner. It installs the merged
fragments that the node has sent, and copies out those that the node asks for. Their values pass
through shared memory.

If the session with the node breaks, the script trains on alone and tries to attach again, and the
run's weights then replace the steps in between. When the script's loop has ended, it lingers until
its last steps are merged.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.models.fragment_tensors import FragmentAccess, LocalFragments
from p2pdiloco.protocol.learning.learner import STILL_MIN_S, STILL_STEPS
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket
from p2pdiloco_daemon.training.learner.child.fragment_server import FragmentServer
from p2pdiloco_daemon.workflows.attach.link import Attachment, NodeLink

EXPECTED_INSTALL_SHARE = 0.01
"""The share of its step time for which a slow script waits for an announced install."""

ANSWER_S = 5.0
"""A leaving script gives its node this long to say how long to wait for the last merge."""
POLL_S = 0.1
"""The interval at which a leaving script checks whether its wait is over."""

FIRST_STEP_S = 0.1
"""The time assumed for a first step after a pause, as in a later cell of a notebook."""


class Leader:
    """Rank 0's side of the connection to the node.

    `say` shows a line to the user. Only `linger` and `wait` block.
    """

    def __init__(
        self, link: NodeLink, tensors: FragmentAccess, device: str, say: Callable[[str], None]
    ) -> None:
        self.page_url = ""
        self.is_finished = False
        self.is_held = False
        """Whether the script waits for the common start of its run."""
        self.has_loop_ended = False
        """Whether the steps that are counted next are the last."""
        self.batches_tag = 0
        """A digest of the script's first batches, or 0. It reveals members with the same data."""
        self._tensors = tensors
        self._link = link
        self._device = device
        self._say = say
        self._session: _Session | None = None
        self._num_steps = 0
        self._step_started = time.perf_counter()
        self._last_step_s = FIRST_STEP_S
        self._stall_s = 0.0
        """The time that the last call of `after_steps` took from the training."""
        self._num_unmerged = 0
        """The steps that no session counts, because their session was lost or there was none."""
        self._problem: str | None = None
        """The last problem shown to the user, while there is no node."""

    @property
    def has_model(self) -> bool:
        return self.is_finished or bool(self._session and self._session.server.has_model)

    @property
    def counts_steps(self) -> bool:
        """Whether the node would count a step that is taken now."""
        return bool(self._session and self._session.counts_steps)

    @property
    def num_merges(self) -> int:
        """The number of merges in the model's current weights."""
        return self._session.server.num_merges if self._session else 0

    def adopt(self, attachment: Attachment) -> None:
        """Begins a session on a new connection, and tells the node that the learner is ready."""
        self.page_url = attachment.page_url
        self._session = _Session(attachment, self._tensors, self._say)
        with suppress(EOFError):  # the next call notices it too
            size = sum(fragment.size for fragment in self._tensors.fragments)
            self._session.control.post(messages.Ready(size, self._device, self._num_steps))

    def go_on_with(self, tensors: FragmentAccess) -> None:
        """Switches to other tensors, as when rank 0 must finish without the other ranks."""
        self._tensors = tensors
        if self._session:
            self._session.local.tensors = tensors

    def wait(self, timeout_s: float) -> None:
        """Waits up to `timeout_s` for a command, and then serves the node without
        counting a step."""
        if self._session:
            with suppress(EOFError):
                self._session.control.wait(timeout_s)
        else:
            time.sleep(timeout_s)
        self._serve(0.0)
        self._step_started = time.perf_counter()

    def after_steps(self, num_steps: int, tokens: int, loss: float, learning_rate: float) -> float:
        """Counts the steps since the last call, serves the node, and returns the
        seconds per step."""
        ended = time.perf_counter()
        steps_s = self._without_pause(ended - self._step_started, num_steps)
        self._num_steps += num_steps
        session = self._session
        if session and session.counts_steps:
            session.local.count_step(tokens, num_steps)
            done = self._num_steps, num_steps, tokens, steps_s, self._stall_s, loss
            session.control.post(messages.StepsDone(*done, learning_rate=learning_rate))
            session.tell_batches(self.batches_tag)
        else:
            self._num_unmerged += num_steps
        self._serve(EXPECTED_INSTALL_SHARE * steps_s)
        self._step_started = time.perf_counter()
        self._stall_s = self._step_started - ended
        return steps_s / num_steps

    def linger(self) -> None:
        """Waits for the last merge, as long as the node allows. Set `has_loop_ended` first."""
        began = time.monotonic()
        while self._num_steps and self.has_model and (session := self._session):
            if time.monotonic() >= began + session.linger.timeout_s:
                return
            self.wait(POLL_S)

    def tell_unmerged(self, num_uncounted: int) -> None:
        """Tells the user, on leaving, how many of the last steps were not merged.

        `num_uncounted` is the number of steps since the last call of `after_steps`.
        """
        total = self._num_steps + num_uncounted
        pending = self._session.num_pending if self._session else 0
        num = min(total, pending + self._num_unmerged + num_uncounted)
        if num:
            self._say(
                f"the script leaves before the last {num} of its {total} steps were merged, so the "
                "run lacks some of what it has learnt"
            )

    def hang_up(self, *, flush: bool) -> None:
        """Ends the session. With `flush`, it first sends the messages that are still queued."""
        session = self._session
        if session:
            self._session = None
            if flush:
                with suppress(EOFError):
                    session.control.drain()
            session.connection.close()

    def _without_pause(self, steps_s: float, num_steps: int) -> float:
        """Returns the time of the steps, without a one-off pause such as an evaluation or idle
        time.

        A sudden slowdown counts only if the next steps are slow too.
        """
        usual_s = self._last_step_s * num_steps
        self._last_step_s = steps_s / num_steps
        return usual_s if steps_s > max(STILL_MIN_S, STILL_STEPS * usual_s) else steps_s

    def _serve(self, expected_s: float) -> None:
        """Answers the node's commands, or tries to attach again if the connection is lost.

        `expected_s` is the longest wait for a fragment that the node has announced.
        """
        if self._session is None:
            if not self.is_finished:
                self._reattach()
            return
        try:
            if self.has_loop_ended:
                self._session.end_loop()
            self._session.serve(expected_s)
        except EOFError:
            # Steps are counted for each fragment, so the largest count covers all unmerged ones.
            self._num_unmerged += max(self._session.local.steps)
            self.hang_up(flush=False)
            self._link.note_loss()
            self._tell("the node is gone")
            return
        if self._session.server.is_stopping:
            self.is_finished = True
            self.hang_up(flush=False)
            self._say(
                "the run is finished, and the model holds its final weights; further steps are "
                "not merged"
            )
        elif self._problem and self._session.server.has_model:
            replaced = f", and the run's weights have replaced the last {self._num_unmerged} steps"
            lost = "" if self.is_held else replaced
            self._say(f"attached again{lost}; status page at {self.page_url}")
            self._problem = None
            self._num_unmerged = 0

    def _reattach(self) -> None:
        try:
            attachment = self._link.poll()
            if attachment:
                self.adopt(attachment)
        except P2PDilocoError as error:
            self._tell(str(error))

    def _tell(self, problem: str) -> None:
        if problem != self._problem:
            self._problem = problem
            meanwhile = "waiting" if self.is_held else "training continues alone"
            self._say(f"{problem}; {meanwhile} until the script can attach again")


class _Session:
    """One connection to the node. Its counters start at zero, as the node expects of a
    new learner."""

    def __init__(
        self, attachment: Attachment, tensors: FragmentAccess, say: Callable[[str], None]
    ) -> None:
        try:
            self._memory = SharedTensors(attachment.memory_fd, [p.size for p in tensors.fragments])
        finally:
            os.close(attachment.memory_fd)
        self._say = say
        self._was_steered = False
        """Whether the user has been told that the run scales its learning rates."""
        self._batches_tag = 0
        self._num_last_steps: int | None = None
        """The steps that were unmerged when the loop ended, or None until it ends."""
        self.linger = messages.Linger(ANSWER_S)
        """How long to wait for the last merge. The node's answer replaces this default."""
        self.connection = attachment.connection
        self.control = LearnerSocket(attachment.connection)
        self.local = LocalFragments(tensors)
        self.server = FragmentServer(
            self.control, self._memory, self.local, self._on_command, time.perf_counter
        )

    @property
    def counts_steps(self) -> bool:
        """Whether steps count now. A script cannot be paused, but its steps can be left out."""
        return self.server.has_model and not self.server.is_paused

    @property
    def num_pending(self) -> int:
        """The steps that are not known to be merged."""
        awaited = 0 if self.linger.is_merged else (self._num_last_steps or 0)
        return max(awaited, *self.local.steps)

    def end_loop(self) -> None:
        if self._num_last_steps is None:
            self._num_last_steps = max(self.local.steps)
            self.control.post(messages.LoopEnded())

    def tell_batches(self, tag: int) -> None:
        if tag != self._batches_tag:
            self._batches_tag = tag
            with suppress(EOFError):  # the next call notices it too
                self.control.post(messages.BatchesSeen(tag))

    def serve(self, expected_s: float) -> None:
        self.server.receive(expected_s)
        # The node stops a script at the run's end, after writing the final model to shared memory.
        if self.server.is_stopping:
            for p, final in enumerate(self._memory.incoming):
                self.local.overwrite_fragment(p, final)
        else:
            self.server.answer()
            self.server.send_step_snapshots()

    def _on_command(self, command: messages.TrainingCommand) -> None:
        if isinstance(command, messages.Advise):
            self._say(command.text)
        elif isinstance(command, messages.Linger):
            self.linger = command
            seconds = command.timeout_s
            if seconds:
                self._say(
                    f"waiting up to {seconds:.0f} s for the last steps to be merged (Ctrl-C skips)"
                )
        elif isinstance(command, messages.LearnerSettings):
            if command.peaks:
                self._say("the owner has amended the learning rates; this script keeps its own")
            if command.factors and not self._was_steered:
                self._was_steered = True
                self._say(
                    "the run scales its learning rates or lowers them towards its end; this script "
                    "keeps its own, and is left out of merges if they are far higher"
                )
