"""`p2pdiloco doctor [INVITE]`: checks whether this machine can take part in a run.

This module works out which node and options to check, and prints the findings and reports. The
checks themselves are in `p2pdiloco_daemon.workflows.doctor`.

The node's directory and run are checked with the options that `join` would use there. With
`--report`, the command instead compares the device with the CPU, and writes the result to a file.
"""

import json
import sys
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.invite import Invite, read_invite
from p2pdiloco_bootstrap.membership.relay_urls import TunnelUse
from p2pdiloco_daemon.cli.node_client import read_status
from p2pdiloco_daemon.limits.record import load_record
from p2pdiloco_daemon.member.claim import place_for_member
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.network.ports import host_and_port, require_free
from p2pdiloco_daemon.options.flags import Flag, Operand, Options
from p2pdiloco_daemon.options.shared import DIRECTORY, JSON, NETWORK, RUN, TUNNEL
from p2pdiloco_daemon.storage.directories import data_directory
from p2pdiloco_daemon.storage.join_options import remembered_options
from p2pdiloco_daemon.storage.local_runs import (
    Need,
    NoRunError,
    Purpose,
    local_peers,
    take_directory,
)
from p2pdiloco_daemon.storage.page_file import running_page
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.workflows.doctor.checks import examine
from p2pdiloco_daemon.workflows.doctor.deadline import DISK_S, within
from p2pdiloco_daemon.workflows.doctor.device_check import NO_GPU, examine_device
from p2pdiloco_daemon.workflows.doctor.finding import Finding, conclusion, document, is_fine
from p2pdiloco_daemon.workflows.doctor.public_reports import TITLE, connection_report, report_text
from p2pdiloco_daemon.workflows.doctor.target import Target, read_target
from p2pdiloco_daemon.workflows.doctor.torch_check import TorchRequest

REPORT = Path("p2pdiloco-device.txt")
CONNECTION_REPORT = Path("p2pdiloco-connection.txt")


@dataclass(frozen=True, kw_only=True)
class DoctorOptions(Options):
    USUAL = "INVITE --device --json --run"

    invite: Annotated[str | None, Operand("also test the connection to this run", nargs="?")] = None
    device: Annotated[
        str | None,
        Flag(
            f"the device to test, or alone to compare it with the CPU; that is --report {REPORT}",
            nargs="?",
            const="",
            default_help="as in the last `join`, or auto",
        ),
    ] = None
    report: Annotated[
        Path | None,
        Flag(
            "in place of the other checks, compare every task on the device with the CPU for up "
            "to three minutes, and write a report without personal details",
            metavar="FILE",
            one_of="report",
        ),
    ] = None
    connection_report: Annotated[
        bool,
        Flag(
            f"also write the findings on the connection to {CONNECTION_REPORT}, without personal "
            "details; reports from real homes help us, also if all is well",
            one_of="report",
        ),
    ] = False
    json: Annotated[bool, JSON] = False
    run: Annotated[str | None, RUN] = None
    dir: Annotated[Path | None, DIRECTORY] = None
    listen: Annotated[
        tuple[str, int] | None,
        Flag(
            "the address at which the bootstrap peer tries to dial this machine",
            parse=host_and_port,
            metavar="HOST:PORT",
            default_help="the node's",
            section=NETWORK,
        ),
    ] = None
    tunnel: Annotated[TunnelUse | None, TUNNEL] = None


def run(options: DoctorOptions) -> int:
    """Checks Python, torch, memory, disk, clock and the way to the run's bootstrap peer and back.

    It says what to do about each. It joins nothing, and only asks a running node. The exit code is
    1 if it finds a problem.

    Example: p2pdiloco doctor INVITE
    """
    invite = None if options.invite is None else read_invite(options.invite)
    if options.device == "":  # `--device` without a name asks for the device report.
        options = replace(options, device=None, report=options.report or REPORT)
    findings: list[Finding] = []

    def tell(finding: Finding) -> None:
        findings.append(finding)
        if not options.json:
            print("\n".join(finding.lines()), flush=True)

    with interruptible():
        try:
            options = replace(options, dir=options.dir or _default_directory(invite, options.run))
            target, joined = within(DISK_S, lambda: _read(options, invite))
        except TimeoutError:
            raise UserError(
                f"the drive with the node's directory has not responded for {DISK_S:.0f} s; check "
                "that it is connected and working"
            ) from None
        if options.report:
            if target.is_running and not target.is_paused:
                raise UserError(
                    "testing the device could take memory that the running node needs; run "
                    "`p2pdiloco pause` first"
                )
            # Appending nothing finds an unwritable file now, and keeps an earlier report intact.
            _write(options.report, "", "a")
            examine_device(TorchRequest(device=joined.device, devices=joined.devices), tell)
            _write(options.report, report_text(findings))
        else:
            for finding in examine(target, joined):
                tell(finding)
    print(json.dumps(document(findings)) if options.json else f"\n{conclusion(findings)}")
    if options.report and not options.json:
        remark = (
            "No GPU was tested." if NO_GPU in findings else "Please send it, also if all is well."
        )
        print(f"The report is in {options.report}. {remark}")
    elif options.connection_report:
        _write_connection_report(findings)
    return 0 if is_fine(findings) else 1


def _write_connection_report(findings: list[Finding]) -> None:
    try:
        CONNECTION_REPORT.write_text(connection_report(findings), "utf-8")
    except OSError as error:
        raise UserError(
            f"{CONNECTION_REPORT} cannot be written ({error.strerror}); run the command in a "
            "folder of yours"
        ) from error
    print(f"The report is in {CONNECTION_REPORT}. Please send it to us.", file=sys.stderr)


def _write(report: Path, text: str, mode: str = "w") -> None:
    """Writes the device report. Raises UserError rather than overwrite a file of another kind."""
    try:
        if report.is_file() and report.read_bytes()[: len(TITLE)] not in (b"", TITLE.encode()):
            raise UserError(
                f"{report} exists and is not a device report; name another file with --report"
            )
        with report.open(mode, encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise UserError(
            f"{report} cannot be written ({error.strerror}); name another file with --report"
        ) from error


def _read(options: DoctorOptions, invite: Invite | None) -> tuple[Target, JoinOptions]:
    """Returns the node to check, and the options with which `join` would start it.

    These are the options of its last start, except where `doctor` was given others. Raises
    UserError if a stopped node could not listen on its port.
    """
    target = read_target(options.dir, invite)
    words = None
    try:
        if target.directory and target.has_joined:
            words = remembered_options(target.directory)
        if target.directory and (target.has_joined or target.is_owners):
            target = _with_controls(target, target.directory)
    except UserError as error:
        target = replace(target, problem=target.problem or str(error))
    earlier, _ = JoinOptions.from_saved(words or ())
    given = {name: getattr(options, name) for name in ("dir", "device", "listen", "tunnel")}
    joined = JoinOptions.parsed(given).merged(earlier)
    if target.run and not target.is_running:
        require_free(*joined.listen, "--listen")
    return target, joined


def _default_directory(invite: Invite | None, wanted: str | None) -> Path | None:
    """Returns the directory to check without `--dir`, or None if the user has no data directory.

    That is the directory of the invite's node or of the chosen run's node, or else the data
    directory itself.
    """
    if invite and wanted is not None:
        raise UserError("INVITE and --run both name a run; leave out one of them")
    try:
        data = within(DISK_S, data_directory)
    except UserError:
        return None
    if invite:
        return within(DISK_S, lambda: place_for_member(invite))
    # Choosing a run may wait for the user and so has no deadline. Test the disk with one first.
    within(DISK_S, local_peers)
    with suppress(NoRunError):
        return take_directory(wanted, Need.LEARNER, Purpose.READ)
    return data


def _with_controls(target: Target, directory: Path) -> Target:
    """Adds the node's limits, whether it has ended, and its live status if it is running."""
    record = load_record(directory)
    upload_bits_per_s = record.limits.upload_bits_per_s
    page = running_page(directory)
    status = read_status(page) if page else None
    return replace(
        target,
        status=status,
        ended=record.ended,
        upload_cap_bytes_per_s=None if upload_bits_per_s is None else upload_bits_per_s / 8,
        memory_cap_bytes=record.limits.memory_bytes,
    )
