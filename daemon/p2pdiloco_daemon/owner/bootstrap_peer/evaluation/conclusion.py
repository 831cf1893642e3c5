"""Takes a run from its last merge to the result that the owner is told.

The steps are the last check of unwitnessed work, the final evaluation, the members' results on
their own data, and the export. `Conclusion.remaining` says which of them is under way. If the owner
extends the run meanwhile, the conclusion is abandoned, and begins again at the new end.
"""

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress

from p2pdiloco.learn.member_result import model_tag
from p2pdiloco_daemon.member.own_result import OwnResult
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_loop import POLL_S, EvaluationLoop
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluator import Evaluator
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import SKIP_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_reports import MemberResults
from p2pdiloco_daemon.owner.bootstrap_peer.messages import farewell
from p2pdiloco_daemon.status.findings import Remaining
from p2pdiloco_daemon.status.whole_run import GeneralResult, SavedModel
from p2pdiloco_daemon.system.waiting import first_of
from p2pdiloco_daemon.training.learner.comparison import StoredGeneral, read_general
from p2pdiloco_daemon.training.shell.finish import final_model_saved
from p2pdiloco_daemon.training.shell.node_shell import NodeShell


class Conclusion:
    """Follows each end of the run, and lets the owner cut its waits short."""

    def __init__(
        self,
        peer: BootstrapPeer,
        shell: NodeShell,
        evaluator: Evaluator,
        evaluations: EvaluationLoop,
        publish: Callable[[], Awaitable[None]],
        is_evaluated_here: bool,
    ) -> None:
        self.concluded = asyncio.Event()
        """Set once the owner has been told the result, and cleared if the run continues."""
        self.is_exported = not peer.options.exports
        """Whether the command has no export left to do. `train` sets it."""
        self.saved_model: SavedModel | None = None
        """Where `train` has exported the model of the present end. `train` sets it."""
        self.after_result: Callable[[], None] = lambda: None
        """Is called whenever the owner has been told a result, so that warnings can follow it."""
        self.refresh_members: Callable[[], Awaitable[None]] | None = None
        """Brings the registry of members up to date, which otherwise happens only periodically."""
        self.results: MemberResults | None = None
        """The members' results, in a run on own data."""
        self.own_result: OwnResult | None = None
        """What computes this node's result in such a run, while it has a learner."""
        spec = peer.options.signed.spec
        if spec.data.source == "own" and spec.traits.has_held_out:
            accuracy_name = spec.traits.accuracy_name
            self.results = MemberResults(peer.registry, self._final_model_tag, accuracy_name)
        self._peer = peer
        self._shell = shell
        self._evaluator = evaluator
        self._evaluations = evaluations
        self._publish = publish
        self._is_evaluated_here = is_evaluated_here
        self._own_general: StoredGeneral | None = None
        self._announced_model: int | None = None
        """The tag of the final model for which `until_evaluating` has last returned."""
        self._told_at_tokens: int | None = None
        """The merged tokens of the last result that the owner was told."""

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        return {
            "the end": self._follow_ends(),
            "paused end": self._tell_of_pause(),
            "skip requests": self._take_skip_requests(),
        }

    @property
    def is_skipping(self) -> bool:
        return self._evaluations.skipping.is_set()

    def skip_evaluation(self) -> None:
        """Makes the run's end wait for checks, but for no evaluation and no member's result.

        It may be called before the run ends, and stays in force until an ended run is extended.
        """
        self._evaluations.skipping.set()
        self._evaluations.wake_up()
        if self.results:
            self.results.end_wait()

    async def until_skipping(self) -> None:
        await self._evaluations.skipping.wait()

    async def until_evaluating(self) -> bool:
        """Waits until the run has a new final model to evaluate, or until it is concluded.

        Returns True in the first case. A new model counts only once neither a pause nor a check
        holds up its evaluation.
        """

        def has_new_end() -> bool:
            is_new = self._final_model_tag() not in (None, self._announced_model)
            return is_new and self.remaining() not in (Remaining.RESUME, Remaining.CHECK)

        await first_of(self.concluded.wait(), self._shell.changes.until(has_new_end))
        self._announced_model = self._final_model_tag()
        return not self.concluded.is_set()

    async def until_stored(self) -> None:
        """Waits until the final model is on disk, and so is any choice of an earlier one."""
        await final_model_saved(self._shell)
        await self._evaluator.save_choice()

    def remaining(self) -> Remaining | None:
        """Returns what is left to do once the training is over, or None."""
        is_finished = self._shell.node.is_finished
        lacks_result = is_finished and not self._is_evaluated
        has_last_check = self._evaluations.has_check and self._is_training_over()
        if (lacks_result or has_last_check) and self._evaluations.is_paused:
            return Remaining.RESUME
        if has_last_check:
            return Remaining.CHECK
        if lacks_result or (self.own_result and self.own_result.remaining()):
            return Remaining.EVALUATION
        if self.results and self.results.is_waiting:
            return Remaining.RESULTS
        return Remaining.EXPORT if is_finished and not self.is_exported else None

    def own_general(self) -> GeneralResult | None:
        """Returns what this machine has found on the general chats, in a run on own data."""
        stored = self._own_general
        return stored.result if stored and stored.model == self._final_model_tag() else None

    def _is_training_over(self) -> bool:
        """Whether this node sees that the run is ending, or a member reports that it has ended.

        A member knows it first if its last work still awaits this node's check.
        """
        read = self._shell.node.read
        log = read.orders()
        current = (len(log.orders), log.checksum)
        heartbeats = filter(None, (each.heartbeat for each in read.members()))
        # A member that lacks an order may not know that the run was extended.
        has_member_ended = any(
            each.is_drained and (each.orders or (0, 0)) == current for each in heartbeats
        )
        return read.progress().is_ending or has_member_ended

    def _final_model_tag(self) -> int | None:
        """Returns the tag that identifies the final model, or None until the run has finished."""
        return model_tag(self._shell.node.read.heads()) if self._shell.finished.is_set() else None

    async def _tell_of_pause(self) -> None:
        """Says when the end waits for this machine, to check unwitnessed work or for the result."""

        def is_held_up() -> bool:
            is_ending = self._shell.node.read.progress().is_ending
            return self._evaluations.is_paused and is_ending and not self.concluded.is_set()

        while True:
            await self._shell.changes.until(is_held_up)
            self._say(
                "the training is over, but its evaluation waits while this machine's node is "
                "paused; `p2pdiloco resume` starts it, and `p2pdiloco finish --skip-evaluation` "
                "skips it"
            )
            await self._shell.changes.until(lambda: not is_held_up())

    async def _take_skip_requests(self) -> None:
        """Skips the evaluation whenever `finish --skip-evaluation` has left its file."""
        request = self._peer.options.directory / SKIP_FILE
        while True:
            with suppress(OSError):  # There is no request.
                await asyncio.to_thread(request.unlink)
                self.skip_evaluation()
            await asyncio.sleep(POLL_S)

    async def _follow_ends(self) -> None:
        """Concludes each end of the run. If the run continues, its conclusion is abandoned."""
        while True:
            await self._shell.finished.wait()
            tokens = self._shell.node.read.progress().tokens_merged
            await first_of(self._conclude(tokens), self._until_continued(tokens))
            self.concluded.clear()
            if not self._shell.node.read.progress().is_ending:
                self._evaluations.skipping.clear()
                self.saved_model = None

    async def _until_continued(self, tokens: int) -> None:
        shell = self._shell
        await shell.changes.until(
            lambda: (
                not shell.finished.is_set() or shell.node.read.progress().tokens_merged != tokens
            )
        )

    async def _conclude(self, tokens: int) -> None:
        """Awaits the final evaluation and the members' results, and tells the owner the result.

        It then publishes the result and sets `concluded`. It returns only if the held model needs
        another evaluation.
        """
        if not self._is_evaluated:
            if not self.is_skipping:
                self._say("the run has ended; evaluating the final model ...")
            self._evaluations.wake_up()
            await self._evaluations.changes.until(lambda: self._is_evaluated)
        if tokens != self._told_at_tokens:
            if self.results:
                await self._until_members_evaluated(self.results)
            if not self._peer.options.exports:  # `export` will read the model from the disk.
                await self.until_stored()
            self._tell_result(tokens)
        await self._publish()
        self.concluded.set()
        await self._shell.changes.until(lambda: not self._is_evaluated)

    async def _until_members_evaluated(self, results: MemberResults) -> None:
        """Waits for the results on own data, of this node and of the members."""
        if self.own_result:
            await first_of(self.own_result.until_evaluated(), self.until_skipping())
        if self.refresh_members:
            await self.refresh_members()
        await results.wait(self._say, self.is_skipping)
        self._own_general = await asyncio.to_thread(read_general, self._peer.options.directory)

    @property
    def _is_evaluated(self) -> bool:
        """Whether the held model needs no further evaluation."""
        return not self._is_evaluated_here or self._evaluator.is_up_to_date

    def _tell_result(self, tokens: int) -> None:
        how = self._shell.node.read.progress().end_explanation
        width = shutil.get_terminal_size().columns
        results = self._peer.status.results()
        evaluation = self._evaluator.status()
        general = self._peer.status.general()
        self._say(farewell(self._peer.options, tokens, how, evaluation, width, results, general))
        self._told_at_tokens = tokens
        self.after_result()

    def _say(self, words: str) -> None:
        with suppress(OSError):  # The terminal is gone, but the page shows the result too.
            self._peer.options.say(words)
