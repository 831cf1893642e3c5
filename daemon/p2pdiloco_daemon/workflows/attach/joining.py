"""Joins a run and loads its weights into a script's model, and later leaves the run.

Rank 0 finds or starts the node, and for the run's owner also the bootstrap peer. It broadcasts the
run's description, against which each rank checks its model. The node then sends the weights.
`Group.lead(work)` runs `work` on rank 0 alone, and gives its result or error to every rank.

This is the only place where `attach` waits before the loop has ended.
"""

import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

import safetensors.torch
from torch import distributed as dist
from torch import nn

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.models.attached import (
    FIXED_FILE,
    MatchedState,
    ModuleLayout,
    ModuleState,
    describe,
    layout_of,
)
from p2pdiloco.models.fragment_tensors import FragmentAccess, FragmentTensors, is_sharded
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, listed
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_daemon.owner.install_line import find_own_source
from p2pdiloco_daemon.storage.node_directory import IDENTITY_FILE, open_directory
from p2pdiloco_daemon.training.learner.ranks import GroupTensors, Ranks
from p2pdiloco_daemon.workflows.attach.daemons import OwnDaemon
from p2pdiloco_daemon.workflows.attach.leader import Leader
from p2pdiloco_daemon.workflows.attach.link import Attachment, NodeLink
from p2pdiloco_daemon.workflows.attach.owner import BootstrapPeer, write_run
from p2pdiloco_daemon.workflows.attach.weight_changes import fingerprints

POLL_S = 0.05
TELL_S = 10.0
"""The reason for a wait is first shown after this long, and then at most this often."""


class _Signal(IntEnum):
    DONE = 0
    FAILED = 1


class Group:
    """The ranks of a script, led by rank 0.

    Every rank must make the same calls of `lead` and `broadcast`, in the same order.
    """

    def __init__(self) -> None:
        has_ranks = dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
        self._ranks = Ranks() if has_ranks else None
        self._tensors: GroupTensors | None = None
        self.size = self._ranks.size if self._ranks else 1
        self.leads = self._ranks is None or self._ranks.rank == 0

    def spread(self, tensors: FragmentTensors) -> FragmentAccess:
        """Wraps `tensors` so that, within `lead`, all ranks repeat rank 0's operations on them."""
        if self._ranks is None:
            return tensors
        self._tensors = GroupTensors(tensors, self._ranks)
        return self._tensors

    def lead(self, work: Callable[[], int | None]) -> int:
        """Calls `work` on rank 0. Every rank gets the result, or an error if it raised
        P2PDilocoError."""
        ranks = self._ranks
        if ranks is None:
            return work() or 0
        if not self.leads:
            return self._follow(ranks)
        try:
            answer = work() or 0
        except P2PDilocoError as error:
            ranks.send(_Signal.FAILED)
            ranks.shared_text(str(error))
            raise
        ranks.send(_Signal.DONE, answer)
        return answer

    def broadcast(self, data: bytes) -> bytes:
        """Returns, on every rank, the bytes that rank 0 has passed."""
        return self._ranks.shared_bytes(data) if self._ranks else data

    def _follow(self, ranks: Ranks) -> int:
        signal, answer, _ = self._tensors.follow() if self._tensors else ranks.receive()
        if signal == _Signal.FAILED:
            raise UserError(ranks.shared_text(""))
        return answer


@dataclass(frozen=True, slots=True, kw_only=True)
class AttachRequest:
    """The arguments of `attach`."""

    invite: str | None
    start: Path | None
    directory: Path | None
    join_options: Sequence[str]
    bootstrap_options: Sequence[str]
    timeout_s: float
    say: Callable[[str], None]

    def repeats(self, earlier: AttachRequest) -> bool:
        """Returns whether this request asks for the same node as `earlier`.

        That happens when a notebook cell is run again. In a script, another model with the same
        invite is another member.
        """
        if self.directory or earlier.directory:
            return self.directory == earlier.directory
        is_same_run = (self.invite, self.start) == (earlier.invite, earlier.start)
        is_interactive = hasattr(sys, "ps1")  # IPython sets it too
        return is_interactive and is_same_run and self.join_options == earlier.join_options


@dataclass(frozen=True, slots=True, kw_only=True)
class _RunDescription:
    """What each rank needs to know of the run, as bytes that rank 0 can broadcast."""

    spec: bytes = b""
    layout: bytes = b""
    """The names and shapes of the run's tensors, as the JSON of a `ModuleLayout`."""
    untrained_tensors: bytes = b""
    """A safetensors file, or nothing if the run trains every tensor."""

    @staticmethod
    def read(signed: SignedSpec, files: RunFiles) -> _RunDescription:
        has_untrained = listed(signed.spec, f"model/{FIXED_FILE}")
        untrained = (files.model / FIXED_FILE).read_bytes() if has_untrained else b""
        layout = layout_of(signed.spec, files).model_dump_json().encode()
        spec = signed.spec.model_dump_json().encode()
        return _RunDescription(spec=spec, layout=layout, untrained_tensors=untrained)


class Membership:
    """A script's membership in a run, which `join` sets up.

    Every rank has `spec`, `state` and `tensors`. The link, the leader and the daemons exist only on
    rank 0.
    """

    spec: RunSpec
    state: MatchedState
    tensors: FragmentTensors

    def __init__(self, request: AttachRequest, group: Group) -> None:
        self.invite = request.invite
        self.has_overwritten = False
        """Whether joining replaced weights of the model that differed from the run's."""
        self.link: NodeLink | None = None
        self.leader: Leader | None = None
        self._request = request
        self._group = group
        self._bootstrap_peer: BootstrapPeer | None = None
        self._attachment: Attachment | None = None
        self._tell_at = time.monotonic() + TELL_S
        self._deadline = time.monotonic() + request.timeout_s

    def join(self, model: nn.Module) -> None:
        """Returns when the model has the run's weights. Raises UserError on every rank.

        If the request's `start` file does not exist, a new run is first written from the model.
        """
        start = self._request.start
        before = fingerprints(ModuleState(model).values())
        is_resumed = bool(start and self._group.lead(start.exists))
        if start and not is_resumed:
            self._write_new_run(start, model)
        self._match_model(model, self._describe_run_to_all_ranks())
        self.tensors = FragmentTensors(self.state, fragments_of(self.spec))
        tensors_of_all_ranks = self._group.spread(self.tensors)
        self._group.lead(lambda: self._receive_weights(tensors_of_all_ranks))
        self.has_overwritten = before != fingerprints(ModuleState(model).values())
        if is_resumed and self.has_overwritten and self.leader:
            self._request.say(
                f"resuming the run in {start} after {self.leader.num_merges} merges: its "
                "weights have replaced those that the model had. To start a new run from those, "
                "name another file in start"
            )

    def await_start(self) -> None:
        """Returns once the run has started.

        Rank 0 waits only briefly in each call of `lead`, or the other ranks would time out.
        """
        while self.spec.sync.wait_for and self._group.lead(self._is_waiting_for_start):
            pass

    @property
    def daemons(self) -> list[OwnDaemon]:
        """The daemons that this script has started."""
        parts = (self.link, self._bootstrap_peer)
        return [part.daemon for part in parts if part and part.daemon]

    @property
    def is_sharded(self) -> bool:
        return any(map(is_sharded, self.state.values()))

    def release(self) -> None:
        """Closes this process's resources without notifying the node."""
        if self.leader:
            self.leader.hang_up(flush=False)
        if self._attachment:
            self._attachment.close()
            self._attachment = None
        if self.link:
            self.link.release()
        for daemon in self.daemons:
            daemon.release()

    def leave(self) -> None:
        """Leaves the run, and waits for the daemons that this script has started to exit.

        The bootstrap peer may stay for the other members.
        """
        try:
            if self.leader:
                self.leader.hang_up(flush=True)
            if self.link and self.link.daemon:
                self.link.daemon.ask_to_leave()
                self.link.daemon.wait()
            if self._bootstrap_peer:
                note = self._bootstrap_peer.leave(self._own_node())
                if note:
                    self._request.say(note)
        finally:
            self.release()

    def _write_new_run(self, path: Path, model: nn.Module) -> None:
        layout, values = describe(model)
        self._group.lead(lambda: write_run(path, layout, values))
        values.clear()  # This frees a copy of the model's weights.

    def _describe_run_to_all_ranks(self) -> _RunDescription:
        """Finds the run on rank 0, and returns its description on every rank."""
        run = _RunDescription()

        def find_run() -> None:
            nonlocal run  # `lead` can pass on only a number.
            run = self._find_run()

        self._group.lead(find_run)
        return _RunDescription(
            spec=self._group.broadcast(run.spec),
            layout=self._group.broadcast(run.layout),
            untrained_tensors=self._group.broadcast(run.untrained_tensors),
        )

    def _find_run(self) -> _RunDescription:
        """Connects to the node, and reads the run's description from its directory.

        It starts the node if none runs. With `start`, it first finds or starts the bootstrap peer,
        and shows that peer's invite.
        """
        request = self._request
        if request.start:
            self._bootstrap_peer = BootstrapPeer(request.start, request.bootstrap_options)
            self.invite = self._wait(
                self._bootstrap_peer.invite, lambda: "starting the bootstrap peer"
            )
            request.say(f"the invite to the run in {request.start}:\n\n{self.invite}\n")
            for note in find_own_source().notes(is_script=True):
                request.say(note)
        link = NodeLink(self.invite, request.directory, request.join_options)
        self.link = link
        self._attachment = self._wait(link.poll, lambda: link.reason)
        signed = open_directory(link.directory, None).spec()
        assert signed, "a node that holds the model has its spec"
        if self.invite and signed.membership_id != read_invite(self.invite).membership_id:
            raise UserError(f"the node in {link.directory} is in another run than the invite's")
        return _RunDescription.read(signed, RunFiles.in_directory(link.directory))

    def _match_model(self, model: nn.Module, run: _RunDescription) -> None:
        """Checks the model against the run's layout, and gives it the run's untrained tensors."""
        self.spec = RunSpec.model_validate_json(run.spec)
        layout = ModuleLayout.model_validate_json(run.layout)
        try:
            self.state = MatchedState(model, self.spec, layout)
        except UserError as error:
            message = str(error)
            start = self._request.start
            if start:
                message += (
                    f"\n{start} describes that run; for a new one, name another file in start"
                )
            raise UserError(message) from None
        untrained = safetensors.torch.load(run.untrained_tensors) if run.untrained_tensors else {}
        self.state.set_fixed(untrained)

    def _receive_weights(self, tensors: FragmentAccess) -> None:
        """Hands the connection to a new `Leader`, and waits until the node has sent the weights."""
        assert self.link and self._attachment
        self.leader = Leader(self.link, tensors, self._device(), self._request.say)
        self.leader.adopt(self._attachment)
        self._attachment = None
        self._wait(self._has_weights, lambda: "copying the weights from the node")

    def _own_node(self) -> str | None:
        """Returns the peer id of the script's node, or None if it has no key yet."""
        key = self.link.directory / IDENTITY_FILE if self.link else None
        return Identity.load_or_create(key).peer_id if key and key.exists() else None

    def _has_weights(self) -> bool:
        """Serves the node briefly, and returns whether the weights have arrived."""
        assert self.leader
        self.leader.wait(POLL_S)
        return self.leader.has_model

    def _is_waiting_for_start(self) -> bool:
        """Serves the node briefly if the run has yet to start, and returns whether that is so."""
        leader = self.leader
        assert leader
        leader.is_held = not (leader.counts_steps or leader.is_finished)
        if leader.is_held:
            leader.wait(POLL_S)
        return leader.is_held

    def _wait[T](self, result: Callable[[], T | None], reason: Callable[[], str]) -> T:
        """Polls `result` until it returns a value. `reason` tells the user what is awaited."""
        told = None
        while not (value := result()):
            now = time.monotonic()
            if now > self._deadline:
                raise UserError(
                    f"the run's weights have not arrived within timeout_s = "
                    f"{self._request.timeout_s:g} s: {reason()}"
                )
            if now > self._tell_at and reason() != told:
                self._tell_at = now + TELL_S
                told = reason()
                self._request.say(f"waiting for the run's weights: {told}")
            time.sleep(POLL_S)
        return value

    def _device(self) -> str:
        """Describes the script's devices in words, for the node to show."""
        device = next(iter(self.state.values())).device
        if self._group.size == 1:
            return f"{device} (script)"
        how = "sharded" if self.is_sharded else "replicated"
        return f"{self._group.size} x {device.type} (script, {how})"
