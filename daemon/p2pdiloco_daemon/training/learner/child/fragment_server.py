"""The learner's side of the exchange of fragments with the daemon, which happens between steps.

Both the learner process and an attached script use it. At each step boundary it installs the
fragments that have arrived, and then takes the snapshots that were requested.

An install replaces a fragment's local values with its `incoming` vector in shared memory. A
snapshot copies the local values to the fragment's `outgoing` vector, from which the daemon makes
its contribution. A run that gossips also ends rounds (`EndRound`) and adds changes to the local
values (`Blend`). The server also knows whether the daemon lets the learner step.
"""

from collections.abc import Callable

import numpy as np

from p2pdiloco.optim.mixing import Continuation
from p2pdiloco_daemon.system.processes.channel import ChannelError
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.child.control import Clock, LearnerSocket
from p2pdiloco_daemon.training.learner.child.interface import Fragments
from p2pdiloco_daemon.training.learner.messages import TakeSnapshot
from p2pdiloco_daemon.training.learner.weights_digest import digest_of

EXPECTED_INSTALL_S = 2.0
"""The longest wait for an announced install. It is short, because that is only a local copy."""


class FragmentServer:
    """Carries out the daemon's commands on fragments, and passes the others to `on_command`.

    Its methods raise EOFError once the daemon is gone.
    """

    def __init__(
        self,
        control: LearnerSocket,
        memory: SharedTensors,
        local: Fragments,
        on_command: Callable[[messages.TrainingCommand], None],
        clock: Clock,
    ) -> None:
        self.on_installed: Callable[[int], None] = lambda _version: None
        self.is_paused = False
        self.is_stopping = False
        self.tokens_trained = 0
        self._tokens_max = messages.UNLIMITED
        self._control = control
        self._memory = memory
        self._local = local
        self._on_command = on_command
        self._clock = clock
        num_fragments = len(memory.incoming)
        self._versions: list[int | None] = [None] * num_fragments
        """The version from which each fragment is trained, or None before its first install."""
        self._serials = [0] * num_fragments
        """The number of each fragment's last install. It tells two installs of a version apart."""
        self._arrivals: dict[int, messages.Install] = {}
        """The installs that have arrived, and are yet to be carried out."""
        self._expected: set[int] = set()
        """The fragments whose install the daemon has announced, but not yet sent."""
        self._snapshots_every_step = False
        self._endings: dict[int, messages.EndRound] = {}
        """The round endings that wait for `answer`."""
        self._blocking: set[int] = set()
        """The fragments that block training from their snapshot until their next install."""
        self._requests: dict[int, TakeSnapshot] = {}
        """The snapshot requests that wait for `answer`."""
        self._unreleased: set[int] = set()
        """The fragments whose `outgoing` vector the daemon has yet to read."""

    @property
    def has_model(self) -> bool:
        """Whether every fragment has been installed at least once."""
        return None not in self._versions

    @property
    def num_merges(self) -> int:
        """The merges of all fragments together. Each merge raises one fragment's version by 1."""
        return sum(version or 0 for version in self._versions)

    @property
    def is_blocked(self) -> bool:
        """Whether the learner is paused, is at its token limit, or must wait for an install."""
        return self._rests or bool(self._blocking)

    @property
    def _rests(self) -> bool:
        """Whether the learner is paused or has reached its limit of tokens."""
        return self.is_paused or self.tokens_trained >= self._tokens_max

    def receive(self, expected_s: float = EXPECTED_INSTALL_S) -> None:
        """Handles the commands that have arrived, and installs their fragments.

        If an install was announced, this waits for it for at most `expected_s`.
        """
        self._receive()
        if self._expected:
            deadline = self._clock() + expected_s
            while self._expected and not self.is_stopping and (now := self._clock()) < deadline:
                self._control.wait(deadline - now)
                self._receive()
            self._expected.clear()

    def answer(self) -> None:
        """Carries out the requested round endings and snapshots that are possible now."""
        self._end_rounds()
        self._answer_snapshots()

    def send_step_snapshots(self) -> None:
        """Sends a snapshot of each trained fragment, if `SnapshotEveryStep` has turned that on.

        Call it after a step, once `answer` has served the requested snapshots.
        """
        if not self._snapshots_every_step:
            return
        for p, version in enumerate(self._versions):
            if version is not None and self._local.tokens[p] and p not in self._unreleased:
                request = TakeSnapshot(messages.UNREQUESTED, p, version, self._serials[p])
                self._send_snapshot(request)

    def incoming_digest(self) -> str:
        """Returns a digest of the model in the `incoming` vectors."""
        return digest_of(self._memory.incoming)

    def swap_with_incoming(self) -> None:
        """Swaps the local values with the `incoming` vectors, one fragment at a time.

        This lets the learner evaluate other weights without a second model. The counters of steps
        and tokens do not change, so a second call undoes the first.
        """
        local = self._local
        for p, incoming in enumerate(self._memory.incoming):
            own = np.empty_like(incoming)
            local.read_fragment(p, own)
            # With a share of 0, this is an overwrite that does not reset the counters.
            local.rebase_fragment(p, incoming, 0.0, local.steps[p], local.tokens[p])
            incoming[:] = own

    def _receive(self) -> None:
        for command in self._control.commands():
            self._handle(command)
        self._install_arrivals()

    def _handle(self, command: messages.Command) -> None:  # noqa: C901 (one case for each command)
        match command:
            case messages.Install():
                self._arrivals[command.fragment] = command
                self._endings.pop(command.fragment, None)
                self._expected.discard(command.fragment)
            case messages.ExpectInstall():
                self._expected.add(command.fragment)
            case messages.SnapshotEveryStep():
                self._snapshots_every_step = command.is_on
            case messages.EndRound():
                self._endings[command.fragment] = command
            case messages.Blend():
                self._blend(command)
            case TakeSnapshot():
                superseded = self._requests.get(command.fragment)
                if superseded:
                    self._refuse(superseded, "a newer request for the same fragment came")
                self._requests[command.fragment] = command
            case messages.ReleaseSnapshot():
                self._unreleased.discard(command.fragment)
            case messages.SetPaused():
                self.is_paused = command.paused
            case messages.Limit():
                self._tokens_max = command.tokens
            case messages.Stop():
                self.is_stopping = True
            case messages.Start():
                raise ChannelError("a learner is started once, got Start again")
            case _:
                self._on_command(command)

    def _install_arrivals(self) -> None:
        """Installs the fragments that have arrived, and reports each with `Installed`.

        An install with `keep` preserves that share of the recent training. It adds keep * local to
        `incoming`, from which the daemon has subtracted keep * the values before that training.
        """
        for p, arrival in sorted(self._arrivals.items()):
            steps = self._local.steps[p]
            tokens = self._local.tokens[p]
            kept = arrival.kept(steps, tokens)
            if arrival.keep:
                self._local.rebase_fragment(p, self._memory.incoming[p], arrival.keep, *kept)
            else:
                self._local.overwrite_fragment(p, self._memory.incoming[p])
            self._versions[p] = arrival.version
            self._serials[p] = arrival.serial
            self._blocking.discard(p)
            self._control.post(messages.Installed(p, arrival.version, steps, tokens, *kept))
            self.on_installed(arrival.version)
        self._arrivals.clear()

    def _blend(self, request: messages.Blend) -> None:
        """Adds `incoming` to a fragment, unless it has another version or is about to get one."""
        p = request.fragment
        done = self._versions[p] == request.version and p not in self._arrivals
        if done:
            self._local.add_to_fragment(p, self._memory.incoming[p])
        self._control.post(messages.Blended(p, done))

    def _end_rounds(self) -> None:
        """Carries out each `EndRound` whose fragment has been trained and has `outgoing` free.

        The local values go to `outgoing`, and the learner takes the outer step itself: it continues
        from `incoming` + share * local.
        """
        for p, ending in sorted(self._endings.items()):
            if not self._local.steps[p] or p in self._unreleased:
                continue
            del self._endings[p]
            steps = self._local.steps[p]
            tokens = self._local.tokens[p]
            local = self._memory.outgoing[p]
            self._local.read_fragment(p, local)
            start = Continuation(self._memory.incoming[p], ending.share).start(local)
            self._local.overwrite_fragment(p, start)
            self._unreleased.add(p)
            self._versions[p] = ending.version
            self._serials[p] = ending.serial
            self._control.post(messages.RoundEnded(p, ending.version, steps, tokens))

    def _answer_snapshots(self) -> None:
        """Answers or refuses each snapshot request that need not wait any longer.

        A request waits for the install that it names, for a step unless the learner rests, and for
        the daemon to release the previous snapshot.
        """
        for p, request in sorted(self._requests.items()):
            version = self._versions[p]
            if version is None:
                continue
            awaits_install = self._serials[p] < request.serial or version < request.base_version
            if awaits_install:
                continue
            if version > request.base_version:
                del self._requests[p]
                self._refuse(
                    request, f"the learner has version {version}, not {request.base_version}"
                )
            elif (self._local.steps[p] or self._rests) and p not in self._unreleased:
                del self._requests[p]
                if self._local.tokens[p]:
                    self._send_snapshot(request)
                else:
                    self._refuse(request, "the learner had nothing to learn from")

    def _send_snapshot(self, request: TakeSnapshot) -> None:
        p = request.fragment
        self._local.read_fragment(p, self._memory.outgoing[p])
        self._unreleased.add(p)
        if request.hold:
            self._blocking.add(p)
        self._control.post(
            messages.SnapshotTaken(
                request_id=request.request_id,
                fragment=p,
                base_version=request.base_version,
                serial=self._serials[p],
                steps=self._local.steps[p],
                tokens=self._local.tokens[p],
            )
        )

    def _refuse(self, request: TakeSnapshot, reason: str) -> None:
        self._control.post(messages.SnapshotRefused(request.request_id, request.fragment, reason))
