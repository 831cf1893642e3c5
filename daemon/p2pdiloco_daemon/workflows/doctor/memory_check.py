"""Checks the free memory against the estimates that `join` uses."""

from dataclasses import dataclass

from rich.filesize import decimal

from p2pdiloco.models.memory.capacity import MemoryEstimate
from p2pdiloco_daemon.system import wsl
from p2pdiloco_daemon.system.sensors import system_makes_room
from p2pdiloco_daemon.training.memory.estimates import (
    DAEMON_FIXED_BYTES,
    LEARNER_FIXED_BYTES,
)
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level

LEAST_BYTES = DAEMON_FIXED_BYTES + LEARNER_FIXED_BYTES
"""The memory that a node needs with the smallest model."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Memory:
    """This machine's memory, as the doctor has found it."""

    free_bytes: int
    total_bytes: int
    is_container: bool = False
    cap_bytes: int | None = None
    """The value of `p2pdiloco limit --memory`."""
    free_device_bytes: int | None = None
    """The free memory of the learner's GPU, or None unless the GPU has memory of its own."""
    is_held: bool = False
    """Whether a running node already holds the memory that it needs."""


def memory_finding(memory: Memory, needs: MemoryEstimate | None) -> Finding:
    """Compares the free memory with `needs`, or without them with the smallest run's needs."""
    whose = "the container's " if memory.is_container else ""
    text = f"{decimal(memory.free_bytes)} free of {whose}{decimal(memory.total_bytes)}"
    if memory.free_device_bytes is not None:
        text += f", and {decimal(memory.free_device_bytes)} on the GPU"
    more = "give the container more memory" if memory.is_container else "close other programs"
    if memory.is_held:
        text += ", beside the running node"
        if memory.free_bytes < LEARNER_FIXED_BYTES:
            return Finding("memory", Level.WARNING, text, f"{more}, or the learner may be killed")
        return Finding("memory", Level.OK, text)
    if needs:
        needs = _fitted(needs, memory)
    on_host = needs.host_bytes if needs else LEAST_BYTES
    on_gpu = needs.gpu_bytes if needs else 0
    text += f"; {'this' if needs else 'the smallest'} run needs about {decimal(on_host)}"
    text += f", and {decimal(on_gpu)} on the GPU" if on_gpu else ""
    text += f", with {needs.savings}" if needs and needs.savings else ""
    if memory.free_device_bytes is not None and on_gpu > memory.free_device_bytes:
        advice = "close other programs that use the GPU, or join with --device cpu"
        if needs and needs.unquantized:  # a CPU would take many minutes for each step
            advice = "close other programs that use the GPU, or join from a larger machine"
        return Finding("memory", Level.PROBLEM, text, advice)
    if on_host > memory.free_bytes:
        is_in_reach = memory.is_container or on_host <= memory.total_bytes
        advice = more if is_in_reach else "join from a larger machine"
        if wsl.is_wsl() and not memory.is_container:
            advice = f"{wsl.MORE_MEMORY}; or {advice}"
        level = Level.WARNING if system_makes_room(on_host) else Level.PROBLEM
        return Finding("memory", level, text, advice)
    if memory.cap_bytes is not None and on_host > memory.cap_bytes:
        text += f", but its limit is {decimal(memory.cap_bytes)}"
        return Finding("memory", Level.PROBLEM, text, "raise it with `p2pdiloco limit --memory`")
    return Finding("memory", Level.OK, text)


def _fitted(needs: MemoryEstimate, memory: Memory) -> MemoryEstimate:
    """Returns the needs with only those savings that the free memory makes necessary."""
    if memory.free_device_bytes is None:
        return needs.given(host_bytes=memory.free_bytes)
    return needs.given(memory.free_device_bytes)
