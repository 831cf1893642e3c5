"""What a node needs in order to learn: its learner, its workload, and their background tasks.

A node makes one `Learning` when it has the run's spec, and calls it in this order:

    admit -> write_cache -> opened -> running

A member enters `running` once. The owner's node leaves it for each pause, and calls `admit` again
before it returns. The run's files must be on disk by the time of `running`.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial

from pydantic import TypeAdapter, ValidationError

from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.member.cut_off import pause_while_cut_off
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.own_result import OwnResult
from p2pdiloco_daemon.member.parts import NodeParts
from p2pdiloco_daemon.member.workloads.interface import Resources, Workload
from p2pdiloco_daemon.member.workloads.rl import RlWorkload
from p2pdiloco_daemon.member.workloads.serving import ServingWorkload
from p2pdiloco_daemon.status.curve import Curve
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.system.waiting import all_in_background
from p2pdiloco_daemon.training.assembly import OpenNode
from p2pdiloco_daemon.training.learner.messages import UNLIMITED
from p2pdiloco_daemon.training.learner.supervision.attached import attached_learner
from p2pdiloco_daemon.training.learner.supervision.learner import (
    Learner,
    LearnerEvent,
    LearnerOptions,
    OnEvent,
    running_learner,
)
from p2pdiloco_daemon.training.learner.supervision.listener import ScriptListener
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport
from p2pdiloco_daemon.training.memory.estimates import WriteCache
from p2pdiloco_daemon.training.memory.resources import (
    memory_to_join,
    require_resources_to_join,
    write_cache_to_join,
)
from p2pdiloco_daemon.training.shell.periodic import drain_when_asked
from p2pdiloco_daemon.training.shell.pressure import measure_machine

_SAVED_CURVES = "losses"
_POINTS = TypeAdapter(dict[str, list[tuple[int, float]]])


logger = logging.getLogger(__name__)


class Learning:
    """A node's part in the training. It outlives its learners, and so do its curves."""

    def __init__(
        self,
        parts: NodeParts,
        options: NodeOptions,
        signed: SignedSpec,
        scripts: ScriptListener | None = None,
    ) -> None:
        """Chooses the workload. With `scripts`, a user's script takes the place of the learner."""
        self.options = options
        self.workload = _choose_workload(parts, options, signed)
        self.report = LearnerReport()
        self.result: OwnResult | None = None
        """The evaluation on this node's own data. `running` sets it, if there is such data."""
        self._parts = parts
        self._spec = signed.spec
        self._scripts = scripts
        self._offloaded_bytes = 0
        self._cache_bytes = 0
        num_learners = 1 + len(options.compute.more_devices)
        parts.control.num_workers = num_learners + self.workload.num_processes
        parts.status.idle_gpus = options.idle_gpus

    async def admit(self) -> bool:
        """Returns whether the run fits the user's limit on memory. If not, a pause begins.

        Raises ShortageError if the run does not fit the machine.
        """
        options = self.options
        control = self._parts.control
        needs = memory_to_join(self._spec, options.compute)
        if not await control.allows_memory(needs.host_bytes_min):
            return False
        self._offloaded_bytes = await require_resources_to_join(
            self._spec,
            options.compute,
            options.directory,
            options.forkserver,
            options.preloader.free,
        )
        host_bytes = needs.host_bytes + self._offloaded_bytes
        return not self._offloaded_bytes or await control.allows_memory(host_bytes)

    async def write_cache(self) -> WriteCache:
        """Sizes the storage's write cache from the memory that the learner will leave."""
        control = self._parts.control
        # A node that has broken its memory limit before gets no memory for a write cache.
        limit = 0 if control.state.use_min_memory else control.limits.memory_bytes
        cache = await asyncio.to_thread(
            write_cache_to_join,
            self._spec,
            self.options.compute,
            limit,
            control.threads,
            self._offloaded_bytes,
            self.options.preloader.free,
        )
        self._cache_bytes = cache.num_bytes
        return cache

    @asynccontextmanager
    async def opened(self, node: OpenNode) -> AsyncIterator[None]:
        """Holds the curves and what the workload's routes need. Enter this before serving them."""
        node.reporter.learner = self.report
        node.reporter.workload = self.workload
        async with (
            keeping_curves(self.report.curves(), node.shell.storage),
            self.workload.opened(node.shell, self.report),
        ):
            yield

    @asynccontextmanager
    async def running(self, node: OpenNode, on_event: OnEvent) -> AsyncIterator[Learner]:
        """Runs the learner and the workload during the block, and frees their memory after it.

        `on_event` gets the learner's events, after the core and the workload.
        """
        shell = node.shell
        resources = Resources(
            threads=self._parts.control.threads,
            budget_bytes=self._budget_bytes(),
            executor=node.worker,
        )
        async with AsyncExitStack() as stack:
            stack.callback(self.report.forget_learner)
            take_event = partial(self._take_event, node, on_event)
            learner = await stack.enter_async_context(self._learner(node, resources, take_event))
            shell.learner = learner
            await stack.enter_async_context(self.workload.running(shell, learner, resources))
            stack.push_async_callback(self._stop, learner)
            self.result = self._own_result(node, learner)
            await stack.enter_async_context(all_in_background(self._background(node, learner)))
            yield learner

    def _learner(
        self, node: OpenNode, resources: Resources, on_event: OnEvent
    ) -> AbstractAsyncContextManager[Learner]:
        """Returns the context that runs a child process, or the user's attached script."""
        shell = node.shell
        replica = shell.storage.replica
        options = LearnerOptions(
            spec=self._spec,
            fragments=replica.fragments,
            directory=self._parts.node_dir.directory,
            node_key=self._parts.identity.peer_id,
            compute=self.options.compute,
            threads=resources.threads,
            budget_bytes=resources.budget_bytes,
            write_limit=shell.storage.disk.write_limit,
            worker=self.options.compute.worker(self._spec),
            forkserver=self.options.forkserver,
            preloader=self.options.preloader,
        )
        if self._scripts is None:
            return running_learner(options, on_event, node.worker)
        return attached_learner(
            options,
            on_event,
            node.worker,
            self._scripts,
            replica.anchors,
            shell.finished,
            shell.node,
        )

    def _budget_bytes(self) -> int:
        """Returns the host memory that the node's limit leaves for the learner and the workload.

        A budget of 0 makes the learner take the settings that use the least memory.
        """
        control = self._parts.control
        limit = control.limits.memory_bytes
        if limit is None:
            return UNLIMITED
        taken = memory_to_join(self._spec, self.options.compute).other_bytes + self._cache_bytes
        return 0 if control.state.use_min_memory else max(0, limit - taken)

    def _take_event(self, node: OpenNode, pass_on: OnEvent, event: LearnerEvent) -> None:
        self.report.take(event, asyncio.get_running_loop().time())
        node.shell.strategy.on_learner(event)
        self.workload.on_learner(event)
        pass_on(event)

    def _own_result(self, node: OpenNode, learner: Learner) -> OwnResult | None:
        scored_on = self._parts.status.provision.scored_on
        if not (scored_on and self._spec.traits.has_held_out):
            return None
        return OwnResult(
            self._spec,
            node,
            learner,
            is_held_out=scored_on == "held-out",
            is_hidden=self.options.flags.hide_result,
        )

    def _background(
        self, node: OpenNode, learner: Learner
    ) -> dict[str, Coroutine[None, None, None]]:
        """Returns, by name, the work that runs for as long as the learner does."""
        parts = self._parts
        shell = node.shell
        background = {
            "settling": drain_when_asked(parts.requests.settle, learner, shell, self.report),
            "strategy": shell.strategy.run(),
        }
        if self._scripts is None:  # An attached script cannot be paused.
            background["cut off"] = pause_while_cut_off(parts, shell, learner, self.report)
        if self.result:
            background["own result"] = self.result.run()
            background["lowest loss"] = self.result.follow_losses()
        # With slack, a merge may be put off while this machine is busy, so its load is measured.
        if self._spec.sync.slack_steps:
            background["measuring"] = measure_machine(
                parts.requests.served,
                shell.storage,
                shell,
                parts.traffic,
                self.report,
                self.workload.serving_load(),
                self.options.flags.pacing_target,
            )
        return background | self.workload.background_tasks()

    async def _stop(self, learner: Learner) -> None:
        """Stops the learner and the workload's worker together, since each may take seconds."""
        async with asyncio.TaskGroup() as stops:
            stops.create_task(learner.stop())
            stops.create_task(self.workload.stop())


@asynccontextmanager
async def keeping_curves(curves: Mapping[str, Curve], storage: NodeStorage) -> AsyncIterator[None]:
    """Fills the empty `curves` with their saved points, and saves them after the block.

    They are in DIR/losses.json, so that they go on after a pause or a restart.
    """
    saved = await storage.disk.run(_load_curves, storage)
    for name, curve in curves.items():
        for step, value in saved.get(name, ()):
            curve.add(step, value)
    try:
        yield
    finally:
        storage.save_json(_SAVED_CURVES, {name: curve.points() for name, curve in curves.items()})


def _choose_workload(parts: NodeParts, options: NodeOptions, signed: SignedSpec) -> Workload:
    """Returns the workload for an RL run, for a node that serves text, or for plain training."""
    if signed.spec.traits.rolls_out:
        return RlWorkload(parts, options, signed)
    if options.compute.serve:
        return ServingWorkload(parts, options, signed)
    return Workload()


def _load_curves(storage: NodeStorage) -> dict[str, list[tuple[int, float]]]:
    try:
        return _POINTS.validate_python(storage.load_json(_SAVED_CURVES) or {})
    except ValidationError:
        logger.warning("the saved curves are damaged, so the page's charts begin anew")
        return {}
