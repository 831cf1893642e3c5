"""`attach`: makes the loop of a training script a learner of a run (docs/attach.md)."""

import atexit
import math
import os
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from torch import Tensor, nn
from torch.optim import Optimizer

from p2pdiloco.errors import UserError
from p2pdiloco.models.module_match import require_own_parameters
from p2pdiloco.models.module_state import unwrapped
from p2pdiloco.models.sharding import reshard
from p2pdiloco.round_settings import step_tokens_max
from p2pdiloco_bootstrap.invite import find_invite
from p2pdiloco_daemon.attach.group import Group
from p2pdiloco_daemon.attach.joining import Membership, Request
from p2pdiloco_daemon.attach.step_tokens import StepTokens
from p2pdiloco_daemon.preflight.merge_costs import adapts

LOOK_PERIOD_S = 0.2
"""How often the loss is read, which waits for the device, and frozen tensors are checked."""

SERVE_PERIOD_S = 0.1
"""Serving the node takes about 0.5 ms with cold caches, so quick steps share one turn. It is
counted in steps, so that the other ranks need no message in between."""

_OPEN: "list[Swarm]" = []


def attach(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    invite: str | None = None,
    *,
    start: str | os.PathLike[str] | None = None,
    directory: str | os.PathLike[str] | None = None,
    join_options: str | Sequence[str] = (),
    bootstrap_options: str | Sequence[str] = (),
    timeout_s: float = 1800.0,
    say: Callable[[str], None] | None = None,
) -> "Swarm":
    """Gives the model a run's weights, and from then on merges it after the optimizer's steps.

    It waits for those first weights, and never for the network again. Under torch.distributed
    every rank calls it, and together they are one learner.

    Args:
        model: On its device and with its wrappers.
        optimizer: Of several, the one that steps last must come last.
        invite: The invite to the run.
        start: In place of an invite, the owner's spec file, such as "run.toml". It is written from
            the model unless it exists, and the run's first peer is started unless it is running.
        directory: The node's directory. With neither `invite` nor `start`, it names the run.
        join_options: Further flags for `p2pdiloco join`.
        bootstrap_options: Further flags for `p2pdiloco bootstrap`.
        timeout_s: The longest wait for the first weights.
        say: Shows a line to the user; by default on stderr.

    Raises:
        UserError: If the model does not match the run, or the run cannot be reached.
    """
    if not isinstance(model, nn.Module):
        raise UserError(f"attach takes an nn.Module first, got {type(model).__name__}")
    if invite is not None and start is not None:
        raise UserError("give attach either an invite or, to start a run, start; not both")
    if not (invite or start or directory):
        raise UserError('attach needs an invite, or start="run.toml" to start a run')
    for earlier in [each for each in _OPEN if unwrapped(each._model) is unwrapped(model)]:
        earlier.close(linger=False)  # as when a notebook's cell is run again
    request = Request(
        invite=find_invite(invite) if invite else None,
        start=Path(start).expanduser().absolute() if start else None,
        directory=Path(directory).expanduser().absolute() if directory else None,
        join_options=_flags(join_options),
        bootstrap_options=_flags(bootstrap_options),
        timeout_s=timeout_s,
        say=say or _say_on_stderr,
    )
    reshard(model)
    return Swarm(model, _last_optimizer(model, optimizer), request)


class Swarm:
    """A script's place in a run, as `attach` returns it. It is closed when the script exits."""

    def __init__(self, model: nn.Module, optimizer: Optimizer, request: Request) -> None:
        self.finished = False
        """Whether the run has ended. The model gets the final weights in the step that sets it."""
        self._model: nn.Module = model
        self._optimizer, self._say = optimizer, request.say
        self._group = Group()
        self._membership = Membership(request, self._group)
        self._removals: list[Callable[[], None]] = []
        self._loss: Tensor | float = math.nan
        self._shown_loss = math.nan
        self._look_at = 0.0
        self._num_steps = self._num_tokens = 0
        """Since the node was last served."""
        self._serve_after = 1
        self._unfrozen: str | None = None
        _OPEN.append(self)
        try:
            self._membership.join(model)
        except BaseException:
            self.close(linger=False)
            raise
        self._tokens = StepTokens(model)
        self._tokens_max = step_tokens_max(self._membership.spec)
        self._removals += [self._tokens.stop, optimizer.register_step_post_hook(self._hook).remove]
        self.finished = bool(self._group.lead(self._greet))
        atexit.unregister(_close_all)
        atexit.register(_close_all)  # the last one runs first, while torch is still whole

    @property
    def invite(self) -> str | None:
        """The invite that was given, or on rank 0 that of the run which was started."""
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

    def report(self, *, loss: Tensor | float | None = None, tokens: int | None = None) -> None:
        """Optional. `loss` is shown on the status page. `tokens` are this rank's since the last
        report, and replace the estimate from the model's inputs."""
        if loss is not None:
            self._loss = loss.detach() if isinstance(loss, Tensor) else loss
        if tokens is not None:
            if tokens < 0:
                raise UserError(f"report takes a number of tokens from 0 up, got {tokens}")
            self._tokens.report(int(tokens))

    def close(self, *, linger: bool = True) -> None:
        """Leaves the run, and stops the daemons that `attach` has started. With `linger` it first
        takes part, for at most five seconds, in the merges that its last steps have made due."""
        if self not in _OPEN:
            return
        self._unhook()
        try:
            if linger and not self.finished:
                reshard(self._model)
                self._group.lead(self._linger)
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
        self.close(linger=error is None)

    def _greet(self) -> bool:
        leader = self._membership.leader
        assert leader
        for daemon in self._membership.daemons:
            daemon.take_warnings()  # those of the wait are over
        if not leader.is_finished:
            name = self._membership.spec.name
            self._say(f"attached to the run {name}; status page at {leader.page_url}")
        return leader.is_finished

    def _hook(self, *_step: object) -> None:
        if self.finished:
            return
        self._num_steps += 1
        self._num_tokens += min(self._tokens.take() * self._group.size, self._tokens_max)
        if self._tokens.is_unknown and self._group.leads:
            self._say(
                "the model's inputs cannot be seen, as it is compiled or never called itself, so a "
                "step counts as one token; pass attach what the loop calls, or use report(tokens=)"
            )
        if self._num_steps >= self._serve_after:
            self._serve_after = self._group.lead(self._serve)
            self.finished = not self._serve_after
            self._num_steps = self._num_tokens = 0

    def _serve(self) -> int:
        """Returns after how many steps the node is served again; 0 once the run is finished."""
        leader = self._membership.leader
        assert leader
        if (now := time.monotonic()) >= self._look_at:
            self._look_at = now + LOOK_PERIOD_S
            self._look()
        rate = self._optimizer.param_groups[0].get("lr")
        rate = float(rate) if isinstance(rate, float) else 0.0
        step_s = leader.after_steps(self._num_steps, self._num_tokens, self._shown_loss, rate)
        if leader.is_finished:
            return 0
        if not adapts(self._membership.spec):  # its rounds wait for a few steps, however short
            return 1
        return max(1, min(2 * self._num_steps, int(SERVE_PERIOD_S / step_s)))

    def _look(self) -> None:
        for daemon in self._membership.daemons:
            for warning in daemon.take_warnings():
                self._say(f"the node warns: {warning}")
        loss = self._loss
        self._shown_loss = float(loss.float().mean() if isinstance(loss, Tensor) else loss)
        if not self._unfrozen and (name := self._membership.state.unfrozen()):
            self._unfrozen = name
            self._say(
                f"{name} is frozen in the run, so what this script learns in it is not merged"
            )

    def _linger(self) -> None:
        assert self._membership.leader
        if self._num_steps:
            self._serve()
        self._membership.leader.linger()

    def _unhook(self) -> None:
        _OPEN.remove(self)
        while self._removals:
            self._removals.pop()()

    def _close_at_exit(self) -> None:
        """The other ranks may be gone by now, so rank 0 lingers alone if it holds the model."""
        leader, has_failed = self._membership.leader, hasattr(sys, "last_value")
        try:
            if leader and not (has_failed or self.finished or self._membership.is_sharded):
                leader.go_on_with(self._membership.tensors)
                self._linger()
        finally:
            self.close(linger=False)


def _last_optimizer(model: nn.Module, given: Optimizer | Sequence[Optimizer]) -> Optimizer:
    listed = given if isinstance(given, list | tuple) and given else [given]
    optimizers = [_unwrapped(each) for each in listed]
    require_own_parameters(model, optimizers)
    return optimizers[-1]


def _unwrapped(given: object) -> Optimizer:
    """The wrappers of accelerate and Lightning call no hooks of their own."""
    optimizer = getattr(given, "optimizer", given)
    if not (isinstance(optimizer, Optimizer) and hasattr(optimizer, "_optimizer_step_post_hooks")):
        raise UserError(f"attach takes a torch.optim.Optimizer, got {type(given).__name__}")
    return optimizer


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
    """A forked data loader must not keep the node's socket open after the script has died."""
    while _OPEN:
        swarm = _OPEN[-1]
        swarm._unhook()
        swarm._membership.release()


os.register_at_fork(after_in_child=_forget_all)
