"""`attach`: makes a training script's loop a learner of a run. See docs/how-to/attach.md.

`attach` loads the run's weights and returns a `Swarm`. A hook on all torch optimizers then counts
the script's steps. Every few steps, rank 0 serves the node, which is a separate process that talks
to the peers: it reports the steps, hands out the weights that the node asks for, and installs
merged ones. `_group.lead(work)` runs `work` on rank 0, and gives every rank the result.

On closing, the script lingers until its last steps are merged. The rest of this module warns of
weight changes that the run would not merge, and cleans up at exit and after a fork.
"""

import atexit
import math
import os
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import Self

from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from p2pdiloco.errors import UserError
from p2pdiloco.models.attached import require_own_parameters, unwrapped
from p2pdiloco.models.hardware.sharding import reshard
from p2pdiloco.spec import WAIT_FOR_MAX
from p2pdiloco_bootstrap.membership.invite import find_invite
from p2pdiloco_daemon.owner.preflight.forecast import adapts
from p2pdiloco_daemon.workflows.attach.joining import AttachRequest, Group, Membership
from p2pdiloco_daemon.workflows.attach.script_steps import OptimizerSteps, StepTokens, optimizers_in
from p2pdiloco_daemon.workflows.attach.weight_changes import (
    LastWeights,
    StrayChanges,
    Unmerged,
    fingerprints,
)

POLL_S = 0.2
"""The interval between reads of the loss, which wait for the device."""

SERVE_PERIOD_S = 0.1
"""The target interval at which the node is served.

Serving takes about 0.5 ms with cold caches, so it does not follow every quick step. The interval is
converted to a number of steps, so that the other ranks need no message in between.
"""

_OPEN: list[Swarm] = []
"""The swarms of this process that have not been closed, oldest first."""


def attach(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer] | None = None,
    invite: str | None = None,
    *,
    start: str | os.PathLike[str] | None = None,
    wait_for: int = 0,
    directory: str | os.PathLike[str] | None = None,
    join_options: str | Sequence[str] = (),
    bootstrap_options: str | Sequence[str] = (),
    timeout_s: float = 1800.0,
    say: Callable[[str], None] | None = None,
) -> Swarm:
    """Loads a run's weights into the model, and from then on merges it after optimizer steps.

    The call waits for the weights and for the run's start. After that, the script does not wait
    for the run again until its loop ends. Under torch.distributed every rank must call `attach`,
    and all ranks together are one learner.

    Args:
        model: The model, already on its device and inside its wrappers.
        optimizer: The model's optimizer. If there are several, list the one that steps last at the
            end. An optimizer that replaces it later is detected. A loop that updates the weights
            without an optimizer must call `Swarm.step`.
        invite: The invite to the run.
        start: The owner's spec file, such as "run.toml", in place of an invite. If the file does
            not exist, it is written from the model. The run's bootstrap peer is started if it is
            not running.
        wait_for: With `start`, the number of members that a new run waits for, including this one.
            The wait has no time limit, and `p2pdiloco start` ends it.
        directory: The node's directory. Without `invite` and `start`, the script joins the run
            that this directory belongs to.
        join_options: Further flags for `p2pdiloco join`.
        bootstrap_options: Further flags for `p2pdiloco bootstrap`.
        timeout_s: The longest wait for the first weights.
        say: A function that shows a line to the user. The default prints to stderr.

    Raises:
        UserError: If the model does not match the run, or the run cannot be reached.
    """
    if not isinstance(model, nn.Module):
        raise UserError(f"attach takes an nn.Module first, got {type(model).__name__}")
    if invite is not None and start is not None:
        raise UserError("give attach either an invite or, to start a run, start; not both")
    if not (invite or start or directory):
        raise UserError('attach needs an invite, or start="run.toml" to start a run')
    if wait_for and not start:
        raise UserError('wait_for is the owner\'s choice, and goes with start="run.toml"')
    if type(wait_for) is not int or not 0 <= wait_for <= WAIT_FOR_MAX:
        raise UserError(f"wait_for takes a number from 0 to {WAIT_FOR_MAX}, got {wait_for!r}")
    waiting = ["--wait-for", str(wait_for)] if wait_for else []
    request = AttachRequest(
        invite=find_invite(invite) if invite else None,
        start=Path(start).expanduser().absolute() if start else None,
        directory=Path(directory).expanduser().absolute() if directory else None,
        join_options=_flags(join_options),
        bootstrap_options=[*_flags(bootstrap_options), *waiting],
        timeout_s=timeout_s,
        say=say or _say_on_stderr,
    )
    reshard(model)
    optimizers = optimizers_in(optimizer)
    if optimizers:
        require_own_parameters(model, optimizers)
    _close_earlier(model, request)
    return Swarm(model, optimizer, request)


class Swarm:
    """A script's handle on a run, as `attach` returns it. It is closed when the script exits."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer] | None,
        request: AttachRequest,
    ) -> None:
        optimizers = optimizers_in(optimizer)
        self.finished = False
        """Whether the run has ended. The model receives the final weights in the same step."""
        self._model: nn.Module = model
        self._request = request
        self._group = Group()
        self._membership = Membership(request, self._group)
        self._removals: list[Callable[[], None]] = []
        """The functions that remove our hooks from the model."""
        self._loss: Tensor | float = math.nan
        self._shown_loss = math.nan
        self._next_poll_at = 0.0
        self._num_steps = self._num_tokens = 0
        """Steps and tokens since the node was last served."""
        self._serve_after = 1
        """The number of steps after which the node is served again."""
        self._steps: OptimizerSteps | None = None
        """Finds the ends of iterations. It is None before attaching and after closing."""
        self._is_stepped_by_hand = self._has_stepped = False
        self._unmerged: Unmerged | None = None
        self._strays: StrayChanges | None = None
        _OPEN.append(self)
        try:
            self._membership.join(model)
            self._membership.await_start()
        except BaseException:
            self.close(linger=False)
            raise
        self._last_weights = LastWeights(model)
        self._tokens = StepTokens(model)
        self._tokens_max = self._membership.spec.step_tokens_max
        self._removals.append(self._tokens.stop)
        self._steps = OptimizerSteps(self._membership.state.values(), optimizers)
        _watch_optimizers()
        self.finished = bool(self._group.lead(self._greet))
        if self._group.leads:
            self._watch(optimizers)
        # The handler that is registered last runs first, so ours runs before torch shuts down.
        atexit.unregister(_close_all)
        atexit.register(_close_all)

    @property
    def invite(self) -> str | None:
        """The invite that was given. If the script started the run, rank 0 has the new invite."""
        return self._membership.invite

    @property
    def page_url(self) -> str | None:
        """The address of the node's status page; None on the other ranks."""
        return self._membership.leader.page_url if self._membership.leader else None

    @property
    def is_attached(self) -> bool:
        """Whether a node takes this script's steps now; always False on the other ranks."""
        leader = self._membership.leader
        return bool(leader and leader.has_model and not self.finished)

    def step(self) -> None:
        """Ends a step of a loop that updates the weights without a torch optimizer.

        After the first call, optimizer steps no longer count. After `close`, the call does nothing.
        """
        self._is_stepped_by_hand = True
        if self._steps and not self.finished:
            self._count_step()

    def report(self, *, loss: Tensor | float | None = None, tokens: int | None = None) -> None:
        """Reports the loss or the tokens of a step. Calling this is optional.

        `loss` is shown on the status page. `tokens` is the number that this rank has trained on
        since the last report, and replaces the estimate from the model's inputs.
        """
        if loss is not None:
            self._loss = loss.detach() if isinstance(loss, Tensor) else loss
        if tokens is not None:
            if tokens < 0:
                raise UserError(f"report takes a number of tokens from 0 up, got {tokens}")
            self._tokens.report(int(tokens))

    def close(self, *, linger: bool = True) -> None:
        """Leaves the run, and stops the daemons that `attach` has started.

        With `linger`, it first waits until the last steps are merged. That usually takes seconds,
        and at most ten minutes. It does not wait while an error or Ctrl-C is being handled, or if
        the weights have changed since those steps.
        """
        if self not in _OPEN:
            return
        self._unhook()
        try:
            if linger and not (self.finished or _is_failure(sys.exception())):
                reshard(self._model)
                self._group.lead(self._linger)
        finally:
            try:
                self._tell_what_is_lost()
            finally:
                self._membership.leave()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close(linger=not _is_failure(error))

    def _greet(self) -> bool:
        """Tells the user that the model is attached, and returns whether the run is finished."""
        leader = self._membership.leader
        assert leader
        for daemon in self._membership.daemons:
            daemon.take_warnings()  # This discards those from the wait, which no longer apply.
        if not leader.is_finished:
            name = self._membership.spec.name
            has_overwritten = self._membership.has_overwritten
            whose = ", whose weights have replaced the model's" if has_overwritten else ""
            self._tell(f"attached to the run {name}{whose}; status page at {leader.page_url}")
        return leader.is_finished

    def _watch(self, optimizers: Sequence[Optimizer]) -> None:
        """Begins to watch for changes to the model that the run would not merge."""
        state = self._membership.state
        self._first_weights = self._fingerprints()
        self._unmerged = Unmerged(self._model, state, self._tell)
        for optimizer in optimizers:
            self._unmerged.check_optimizer(optimizer, [state])
        if not any(isinstance(each, LBFGS) for each in optimizers):  # its step is a whole loop
            self._strays = StrayChanges(state.values(), self._on_updates, self._on_jump)
            self._removals.append(self._strays.stop)

    def _on_updates(self) -> None:
        """Handles weights that are trained without any step that we can see."""
        self._tokens.count_calls_as_steps()
        self._tell(
            "the model's weights change without a step of a torch optimizer, so nothing is merged; "
            "after each update, call step() on the object that attach returned"
        )

    def _on_jump(self) -> None:
        """Handles weights that the script has replaced between two steps."""
        self._tell(
            "the script has replaced the model's weights, as load_state_dict does. The run takes "
            "that for training, so it is averaged away or left out; to resume from a checkpoint, "
            "start a new run from it"
        )

    def _on_optimizer(self, optimizer: Optimizer) -> None:
        """Handles a step of any optimizer in this process, which may belong to another model."""
        if self._steps is None or self.finished:
            return
        if self._unmerged:
            attached = (each._membership.state for each in _OPEN if each._steps)
            self._unmerged.check_optimizer(optimizer, attached)
        if not self._steps.is_own(optimizer):
            return
        if self._steps.ends_step(optimizer) and not self._is_stepped_by_hand:
            self._count_step()
        else:
            self._note_step()

    def _count_step(self) -> None:
        """Counts one iteration of the script's loop, and serves the node if that is due."""
        self._num_steps += 1
        self._has_stepped = True
        self._num_tokens += min(self._tokens.take() * self._group.size, self._tokens_max)
        if self._tokens.is_unknown:
            self._tell(
                "the model's inputs cannot be seen, so a step counts as one token; call "
                "report(tokens=) in each step, or pass attach the result of torch.compile"
            )
        if self._num_steps >= self._serve_after:
            self._serve_after = self._group.lead(self._serve)
            self.finished = not self._serve_after
            self._num_steps = self._num_tokens = 0
        self._note_step()

    def _note_step(self) -> None:
        """Records that a step has changed the weights, so that this change causes no warning."""
        self._last_weights.note()
        if self._strays:
            self._strays.note_step()

    def _serve(self) -> int:
        """Serves the node. Returns the steps until the next call, or 0 if the run is finished."""
        leader = self._membership.leader
        assert leader
        now = time.monotonic()
        if now >= self._next_poll_at:
            self._next_poll_at = now + POLL_S
            self._poll()
        last = self._steps.last if self._steps else None
        rate = last.param_groups[0].get("lr") if last else None
        rate = float(rate) if isinstance(rate, float) else 0.0
        leader.batches_tag = self._tokens.batches_tag
        step_s = leader.after_steps(self._num_steps, self._num_tokens, self._shown_loss, rate)
        if self._strays:
            self._strays.note_weights()
        if leader.is_finished:
            return 0
        # Fixed rounds are due after a number of steps, however quick, so each must be reported.
        if not adapts(self._membership.spec):
            return 1
        # The interval at most doubles, so a few quick steps cannot put the next call far off.
        return max(1, min(2 * self._num_steps, int(SERVE_PERIOD_S / step_s)))

    def _poll(self) -> None:
        """Shows the daemons' warnings, reads the loss, and checks for unmerged changes."""
        for daemon in self._membership.daemons:
            for warning in daemon.take_warnings():
                self._tell(f"the node warns: {warning}")
        loss = self._loss
        self._shown_loss = float(loss.float().mean() if isinstance(loss, Tensor) else loss)
        if self._unmerged:
            self._unmerged.scan()

    def _linger(self) -> None:
        """Waits for the merge of the last steps, unless the weights have changed since then."""
        leader = self._membership.leader
        assert leader
        if self._has_stepped and self._last_weights.have_changed():
            self._tell(
                "the weights have changed since the last step, as by load_state_dict, so the model "
                "keeps them and the run does not get them; call close() before such a change"
            )
            return
        leader.has_loop_ended = True
        if self._num_steps:
            self._serve()
            self._num_steps = self._num_tokens = 0
        leader.linger()

    def _tell_what_is_lost(self) -> None:
        leader = self._membership.leader
        if not (leader and self._unmerged) or leader.is_finished:
            return
        self._unmerged.scan(at_once=True)
        leader.tell_unmerged(self._num_steps)
        if not self._has_stepped and self._first_weights != self._fingerprints():
            self._tell(
                "the script has changed the model but counted no step, so nothing was merged; a "
                "loop without a torch optimizer must call step() on the result of attach"
            )

    def _fingerprints(self) -> list[str]:
        return fingerprints(self._membership.state.values())

    def _tell(self, line: str) -> None:
        if self._group.leads:
            self._request.say(line)

    def _unhook(self) -> None:
        _OPEN.remove(self)
        self._steps = None
        while self._removals:
            self._removals.pop()()

    def _close_at_exit(self) -> None:
        """Closes at exit. Other ranks may be gone, so rank 0 lingers alone if it has the whole
        model."""
        leader = self._membership.leader
        has_failed = hasattr(sys, "last_value")  # Python sets it after an uncaught exception.
        try:
            if leader and not (has_failed or self.finished or self._membership.is_sharded):
                leader.go_on_with(self._membership.tensors)
                with suppress(KeyboardInterrupt):
                    self._linger()
        finally:
            self.close(linger=False)


def _close_earlier(model: nn.Module, request: AttachRequest) -> None:
    """Closes an earlier `attach` of the same model or node, as when a notebook cell is run again.

    For the same model it does not wait for a last merge, because the script may have loaded other
    weights into the model.
    """
    for earlier in _OPEN.copy():  # Closing a swarm removes it from the list.
        if unwrapped(earlier._model) is unwrapped(model):
            earlier.close(linger=False)
        elif request.repeats(earlier._request):
            earlier._tell("this call takes the place of an earlier one, whose model is detached")
            earlier.close()


def _after_optimizer_step(optimizer: Optimizer, *_arguments: object) -> None:
    for swarm in _OPEN:
        swarm._on_optimizer(optimizer)


@cache
def _watch_optimizers() -> None:
    """Installs the global step hook permanently. Removing it could disturb another
    thread's step."""
    register_optimizer_step_post_hook(_after_optimizer_step)


def _flags(options: str | Sequence[str]) -> list[str]:
    try:
        return shlex.split(options) if isinstance(options, str) else list(map(str, options))
    except ValueError as error:
        raise UserError(f"the options {options!r} cannot be split ({error}); give a list") from None


def _say_on_stderr(line: str) -> None:
    sys.stderr.write(f"p2pdiloco: {line}\n")
    sys.stderr.flush()


def _close_all() -> None:
    while _OPEN:
        _OPEN[-1]._close_at_exit()


def _forget_all() -> None:
    """Closes the sockets in a forked data loader, where they could outlive the script."""
    while _OPEN:
        swarm = _OPEN[-1]
        swarm._unhook()
        swarm._membership.release()


os.register_at_fork(after_in_child=_forget_all)


def _is_failure(error: BaseException | None) -> bool:
    """Returns whether `error` is a failure. An exhausted iterator and `sys.exit(0)` are not."""
    is_success = isinstance(error, SystemExit) and not error.code
    return not (error is None or is_success or isinstance(error, StopIteration))
