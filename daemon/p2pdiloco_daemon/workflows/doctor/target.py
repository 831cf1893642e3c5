"""Reads what the doctor is to examine: an invite, a node's directory, or a running node."""

import os
from dataclasses import dataclass, replace
from pathlib import Path

from p2pdiloco.data.paths import Search
from p2pdiloco.data.records import DataReport
from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_bootstrap.membership.invite import Invite
from p2pdiloco_daemon.status.figures import JsonObject
from p2pdiloco_daemon.storage.files import read_small
from p2pdiloco_daemon.storage.join_options import remembered_paths
from p2pdiloco_daemon.storage.layout import CERTIFICATE_FILE, SPEC_FILE, is_in_use
from p2pdiloco_daemon.storage.node_directory import NodeDirectory, joined_run
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """What is known about the run and this machine's node before any check is made."""

    directory: Path | None
    """The node's directory, or None if this user has no data directory."""
    invite: Invite | None = None
    run: NodeDirectory | None = None
    """The run, or None if no run is known. Its directory need not exist."""
    has_joined: bool = False
    is_owners: bool = False
    """Whether the directory is that of the owner's node, which joins nobody."""
    spec: RunSpec | None = None
    certificate: bytes = b""
    is_running: bool = False
    status: JsonObject | None = None
    """The running node's status, if it has answered."""
    ended: str | None = None
    """Why the node does not start by itself: "left" or "finished"."""
    upload_cap_bytes_per_s: float | None = None
    memory_cap_bytes: int | None = None
    missing_data: str | None = None
    """A path given to `join --data` that no longer matches any file."""
    problem: str | None = None
    """Why the directory or the running node could not be read, and what to do."""

    @property
    def is_paused(self) -> bool:
        if self.status is None:
            return False
        if self.is_owners:  # It follows the run during a pause.
            return self.status["control"]["pause"] is not None
        return bool(self.status["state"] == "paused")


def read_target(directory: Path | None, invite: Invite | None) -> Target:
    """Reads the target from the directory and the invite, without changing anything. This
    blocks."""
    target = Target(directory=directory, invite=invite)
    if invite:
        run = NodeDirectory(
            directory or Path(), invite.membership_id, invite.owner, invite.bootstraps
        )
        target = replace(target, run=replace(run, relays=invite.relays, contacts=invite.contacts))
    try:
        membership_id = invite.membership_id if invite else None
        joined = joined_run(directory, membership_id) if directory else None
        if directory and joined:
            target = replace(target, run=target.run or joined, has_joined=True)
            target = replace(target, is_running=is_in_use(directory))
            target = _with_files(target, joined)
        elif directory and not invite and (directory / SPEC_FILE).exists():
            target = replace(target, is_owners=True, is_running=is_in_use(directory))
    except UserError as error:
        return replace(target, problem=str(error))
    return target


def _with_files(target: Target, node: NodeDirectory) -> Target:
    signed = node.spec()
    path = node.directory / CERTIFICATE_FILE
    is_own = signed is not None and signed.spec.data.source == "own"
    return replace(
        target,
        spec=signed.spec if signed else None,
        certificate=(read_small(path) if path.exists() else None) or b"",
        missing_data=missing_data(node.directory) if is_own else None,
    )


def missing_data(directory: Path) -> str | None:
    """Returns the first remembered path of `join --data` that no longer matches any file."""
    for name in remembered_paths(RunFiles.in_directory(directory)):
        if not os.path.exists(name) and not Search(DataReport(), "train").glob(name, directory):
            return name
    return None


def run_finding(target: Target, now: float) -> Finding:
    """Returns the finding that names the run, and says what state its node is in."""
    if target.problem:
        text, _, advice = target.problem.partition("; ")
        return Finding("run", Level.PROBLEM, text, advice or "fix that, and try again")
    if target.is_owners and target.status:
        return _state_finding(target.status["run"]["name"], target.status)
    if target.is_owners:
        state = "starting" if target.is_running else "stopped"
        return Finding("run", Level.OK, f"the owner's node in {target.directory} is {state}")
    if target.run is None:
        return Finding("run", Level.SKIPPED, "no run is joined; `doctor INVITE` checks the rest")
    name = target.spec.name if target.spec else target.run.membership_id[:16]
    if target.missing_data:
        text = f"{name}; without {target.missing_data}, the node cannot start or end a pause"
        return Finding("run", Level.PROBLEM, text, "put it back, or join with another --data")
    if target.status:
        return _state_finding(name, target.status)
    if target.is_running:
        text = f"{name}; the node runs, but has noted no port, so its disk may be full"
        return Finding("run", Level.WARNING, text, "make room, and start it again")
    if target.has_joined:
        state = f"has {target.ended}" if target.ended else "is stopped"
        return Finding("run", Level.OK, f"{name}; the node {state}")
    assert target.invite
    try:
        target.invite.require_unexpired(now)
    except UserError as error:
        text, _, advice = str(error).partition("; ")
        return Finding("run", Level.PROBLEM, text, advice)
    return Finding("run", Level.OK, f"{name}; the invite is valid, and not used here yet")


def _state_finding(name: str, status: JsonObject) -> Finding:
    text = f"{name}; the node says: {status['sentence']}"
    for tone, level in (("bad", Level.PROBLEM), ("warn", Level.WARNING)):
        found = [each for each in status.get("findings", ()) if each["tone"] == tone]
        if found:
            return Finding("run", level, text, found[0]["advice"] or f"see {status['page_url']}")
    return Finding("run", Level.OK, text)
