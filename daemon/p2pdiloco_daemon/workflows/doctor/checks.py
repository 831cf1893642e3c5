"""Runs the doctor's checks, in an order that lets later checks use the results of earlier ones.

The network checks need a *visit*, in which the doctor connects to a peer of the run as a node
would, but joins nothing; see `visit.py`.
"""

import asyncio
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.memory.capacity import MemoryEstimate
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_urls import (
    allowed_relays,
    is_url,
    why_no_tunnel,
)
from p2pdiloco_daemon.member.option_checks import compute_options
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.system.imports import import_failure
from p2pdiloco_daemon.system.sensors import container_limit_bytes, free_host_bytes, total_host_bytes
from p2pdiloco_daemon.training.memory.estimates import disk_bytes, estimate_memory, first_files
from p2pdiloco_daemon.training.rollout_backends import TORCH
from p2pdiloco_daemon.workflows.doctor.deadline import DISK_S, within
from p2pdiloco_daemon.workflows.doctor.dialing import Visitor, VisitReport, dial_all
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level
from p2pdiloco_daemon.workflows.doctor.machine_checks import (
    Disk,
    Interpreter,
    Memory,
    disk_finding,
    examine_disk,
    memory_finding,
    python_finding,
    system_findings,
)
from p2pdiloco_daemon.workflows.doctor.network_check import (
    CHECKS,
    network_findings,
    skipped,
    tunnel_findings,
)
from p2pdiloco_daemon.workflows.doctor.target import Target, run_finding
from p2pdiloco_daemon.workflows.doctor.torch_check import (
    TorchReport,
    TorchRequest,
    learner_finding,
    torch_finding,
    try_torch,
)


def examine(target: Target, options: JoinOptions) -> Iterator[Finding]:
    """Runs all checks, and yields each finding as soon as it is known. This blocks."""
    free_bytes = free_host_bytes()  # Read this before a visit loads torch into this process.
    yield run_finding(target, time.time())
    yield python_finding(Interpreter.this())
    from_learner = learner_finding(target.status)
    request = TorchRequest(device=options.device, devices=options.devices)
    torch = TorchReport() if from_learner else try_torch(request)
    yield from_learner or torch_finding(torch)
    spec = target.spec
    if target.run is None:
        yield from skipped(CHECKS, "this needs an INVITE, or a run that you have joined")
    else:
        why_untried = _why_tunnel_is_untried(target.run.relays, options)
        urls = () if why_untried else tuple(filter(is_url, allowed_relays(target.run.relays)))
        has_torch = bool(from_learner or torch.version)
        report = _visit(target, options.listen, has_torch, urls)
        spec = spec or report.spec
        yield from network_findings(target, report)
        yield from tunnel_findings(target, report, why_untried)
    yield from system_findings()
    memory = Memory(
        free_bytes=free_bytes,
        total_bytes=total_host_bytes(),
        is_container=container_limit_bytes() is not None,
        cap_bytes=target.memory_cap_bytes,
        free_device_bytes=torch.free_device_bytes,
        is_held=target.is_running and not target.is_paused,
    )
    needs = _memory_needs(spec, options, torch.devices or ("cpu",)) if spec else None
    yield memory_finding(memory, needs)
    yield _disk(target.directory, spec)


def _memory_needs(spec: RunSpec, options: JoinOptions, devices: Sequence[str]) -> MemoryEstimate:
    asks_for_worker = options.serve or options.rollout_backend != TORCH
    worker = options.rollout_backend if asks_for_worker else ""
    preferences = compute_options(options).preferences
    learner_devices = () if options.attach else devices
    return estimate_memory(spec, learner_devices, preferences, options.shard, worker)


def _why_tunnel_is_untried(relays: tuple[str, ...], options: JoinOptions) -> str | None:
    """Returns why the visit cannot test the tunnel, or None if it can."""
    reason = why_no_tunnel(relays, options.tunnel, options.listen[0], not options.no_upnp)
    if reason:
        return reason
    if not any(map(is_url, allowed_relays(relays))):
        return "the run's own meeting points serve members only; ask again while the node runs"
    return None


def _visit(
    target: Target, listen: tuple[str, int], has_torch: bool, relay_urls: tuple[str, ...] = ()
) -> VisitReport:
    """Dials the run's peers, and visits one if any can be reached.

    A broken installation is reported as the `obstacle` of the result, instead of being raised.
    """
    assert target.run
    of_contacts = [f"{at}/p2p/{each.peer}" for each in target.run.contacts for at in each.addresses]
    attempts = dial_all(list(dict.fromkeys([*target.run.bootstraps, *of_contacts])))
    if not relay_urls and all(attempt.failure for attempt in attempts):
        return VisitReport(attempts=attempts)
    if not has_torch:
        return VisitReport(attempts=attempts, obstacle=("hivemind needs torch", "fix torch first"))
    try:
        from p2pdiloco_daemon.workflows.doctor.visit import visit  # imported late: it loads torch

        with tempfile.TemporaryDirectory(prefix="p2pdiloco-doctor-") as scratch:
            visitor = replace(_visitor(target, listen, Path(scratch)), relay_urls=relay_urls)
            return asyncio.run(visit(visitor, attempts, Path(scratch)))
    except* Exception as group:
        # Our messages have the form "REASON; ADVICE".
        failure = import_failure(group)
        if failure:
            reason, _, advice = str(failure).rpartition("; ")
        else:
            _, unexpected = group.split((UserError, OSError, ImportError))
            if unexpected:
                raise
            reason, _, advice = one_line(group.exceptions[0]).partition("; ")
    return VisitReport(attempts=attempts, obstacle=(reason, advice or "install p2pdiloco again"))


def _visitor(target: Target, listen: tuple[str, int], scratch: Path) -> Visitor:
    """Chooses the key, certificate and listening address for the visit.

    A stopped node's own key is used, so that the visit shows whether the owner has revoked it.
    Otherwise the key is new, because a running node's key would divert that node's requests.
    """
    run = target.run
    invite = target.invite
    assert run
    uses_node_key = target.has_joined and not target.is_running and run.identity_path.exists()
    key = run.identity_path if uses_node_key else scratch / "visitor.key"
    peer = Identity.load_or_create(key).peer_id
    certificate = target.certificate if uses_node_key else b""
    if invite and (invite.expires_at > time.time() or not target.has_joined):
        certificate = invite.certificate_for(peer).pack()
    host, port = listen
    if target.is_running:
        host = "127.0.0.1"
        port = 0
    elif uses_node_key and not port:
        port = run.last_free_port(host)
    return Visitor(
        run=run,
        key=key,
        peer=peer,
        certificate=certificate,
        listen=(host, port),
        measures=not (target.is_running or target.problem),
        upload_cap_bytes_per_s=target.upload_cap_bytes_per_s,
    )


def _disk(directory: Path | None, spec: RunSpec | None) -> Finding:
    if directory is None:
        advice = "set HOME or XDG_DATA_HOME, or give --dir here and to `join`"
        return Finding("disk", Level.PROBLEM, "this user has no home directory", advice)
    try:
        disk = within(DISK_S, lambda: examine_disk(directory))
    except TimeoutError:
        disk = Disk(
            directory=directory, obstacle=f"{directory} has not responded for {DISK_S:.0f} s"
        )
    return disk_finding(disk, _needed_on_disk(spec) if spec else None)


def _needed_on_disk(spec: RunSpec) -> int:
    return disk_bytes(spec) + sum(file.num_bytes for file in first_files(spec))
