"""What the doctor examines: an invite, a node's directory, and the node that may run in it."""

import os
from dataclasses import dataclass, replace
from pathlib import Path

from p2pdiloco.data.paths import Search
from p2pdiloco.data.records import DataReport
from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_bootstrap.membership.invite import Invite
from p2pdiloco_daemon.doctor.finding import Finding, Level
from p2pdiloco_daemon.node.admission import CERTIFICATE_FILE
from p2pdiloco_daemon.status.figures import JsonObject
from p2pdiloco_daemon.storage.files import read_small
from p2pdiloco_daemon.storage.lock_probe import is_in_use
from p2pdiloco_daemon.storage.node_directory import NodeDirectory, joined_run
from p2pdiloco_daemon.storage.own_paths import remembered_paths


@dataclass(frozen=True, slots=True, kw_only=True)
class Subject:
    directory: Path | None
    """None if this user has no data directory."""
    invite: Invite | None = None
    run: NodeDirectory | None = None
    """None if no run is known. Its directory need not exist."""
    has_joined: bool = False
    spec: RunSpec | None = None
    certificate: bytes = b""
    is_running: bool = False
    status: JsonObject | None = None
    """The running node's answer."""
    ended: str | None = None
    """Why the node does not start by itself: "left" or "finished"."""
    upload_cap_bytes_per_s: float | None = None
    memory_cap_bytes: int | None = None
    missing_data: str | None = None
    """A path of `join --data` that names nothing any more."""
    problem: str | None = None
    """Why the directory or the running node could not be read, and what to do."""

    @property
    def is_paused(self) -> bool:
        return self.status is not None and self.status["state"] == "paused"


def read_subject(directory: Path | None, invite: Invite | None) -> Subject:
    """Changes nothing. This blocks."""
    subject = Subject(directory=directory, invite=invite)
    if invite:
        run = NodeDirectory(directory or Path(), invite.run_id, invite.owner, invite.bootstraps)
        subject = replace(subject, run=run)
    try:
        if directory and (joined := joined_run(directory, invite.run_id if invite else None)):
            subject = replace(subject, run=subject.run or joined, has_joined=True)
            subject = replace(subject, is_running=is_in_use(directory))
            subject = _with_files(subject, joined)
    except UserError as error:
        return replace(subject, problem=str(error))
    return subject


def _with_files(subject: Subject, node: NodeDirectory) -> Subject:
    signed, path = node.spec(), node.directory / CERTIFICATE_FILE
    is_own = signed is not None and signed.spec.data.source == "own"
    return replace(
        subject,
        spec=signed.spec if signed else None,
        certificate=(read_small(path) if path.exists() else None) or b"",
        missing_data=missing_data(node.directory) if is_own else None,
    )


def missing_data(directory: Path) -> str | None:
    for name in remembered_paths(RunFiles.in_directory(directory)):
        if not os.path.exists(name) and not Search(DataReport(), "train").glob(name, directory):
            return name
    return None


def run_finding(subject: Subject, now: float) -> Finding:
    """Says what is examined, and what a running node says of itself."""
    if subject.problem:
        text, _, advice = subject.problem.partition("; ")
        return Finding("run", Level.PROBLEM, text, advice or "mend that, and try again")
    if subject.run is None:
        return Finding("run", Level.SKIPPED, "none is joined; `doctor INVITE` checks the rest")
    name = subject.spec.name if subject.spec else subject.run.run_id[:16]
    if subject.missing_data:
        text = f"{name}; without {subject.missing_data}, the node cannot start or end a pause"
        return Finding("run", Level.PROBLEM, text, "put it back, or join with another --data")
    if subject.status:
        return _state_finding(name, subject.status)
    if subject.is_running:
        text = f"{name}; the node runs, but has noted no port: it is older, or its disk is full"
        return Finding("run", Level.WARNING, text, "ask it with `p2pdiloco status`")
    if subject.has_joined:
        state = f"has {subject.ended}" if subject.ended else "is stopped"
        return Finding("run", Level.OK, f"{name}; the node {state}")
    assert subject.invite
    try:
        subject.invite.require_unexpired(now)
    except UserError as error:
        text, _, advice = str(error).partition("; ")
        return Finding("run", Level.PROBLEM, text, advice)
    return Finding(
        "run", Level.OK, f"{name}; the invite is whole and signed, and not used here yet"
    )


def _state_finding(name: str, status: JsonObject) -> Finding:
    text = f"{name}; the node says: {status['sentence']}"
    for tone, level in (("bad", Level.PROBLEM), ("warn", Level.WARNING)):
        if found := [each for each in status.get("findings", ()) if each["tone"] == tone]:
            return Finding("run", level, text, found[0]["advice"] or f"see {status['page_url']}")
    return Finding("run", Level.OK, text)
