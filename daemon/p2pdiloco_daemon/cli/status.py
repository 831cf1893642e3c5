"""`p2pdiloco status`: what the node on this machine is doing."""

import argparse
import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path

from rich.filesize import decimal

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.names import name_and_id
from p2pdiloco_daemon.cli.directories import directory_path, last_node
from p2pdiloco_daemon.cli.ports import STATUS_PORT, port_number
from p2pdiloco_daemon.limits.files import page_port
from p2pdiloco_daemon.status import figures
from p2pdiloco_daemon.status.view import JsonObject, LearnerState, NodeState, Status
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE

_TIMEOUT_S = 5.0
"""A node answers from memory in milliseconds; on a machine that is swapping it may take seconds."""

_STATUS_BYTES_MAX = 4 << 20
_MEMBERS_SHOWN = 10


def add_parser(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser(
        "status",
        help="show what the node on this machine is doing",
        description="Asks the node on this machine what it is doing and prints it. The same is on "
        "its status page.",
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--port",
        type=port_number,
        help=f"port of the node's status page (default: {STATUS_PORT}, or if no node is there, "
        "that of the node joined last)",
    )
    which.add_argument("--dir", type=directory_path, help="directory of the node")
    parser.add_argument("--json", action="store_true", help="print the whole status as JSON")
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    if arguments.port is not None:
        status = read_status(arguments.port)
    else:
        status = _status_in(arguments.dir) if arguments.dir else _default_status()
    print(json.dumps(status) if arguments.json else "\n".join(summary(status)))
    return 0


def read_status(port: int) -> JsonObject:
    """The status document of the node whose page is on `port`; UserError where there is none."""
    url = f"http://127.0.0.1:{port}/api/status"
    try:
        # loopback never goes through a proxy
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(url, timeout=_TIMEOUT_S) as response:
            status = json.loads(response.read(_STATUS_BYTES_MAX))
    except urllib.error.HTTPError as error:
        raise UserError(_not_a_node(port, f"it answers with HTTP {error.code}")) from error
    except TimeoutError as error:
        raise UserError(
            f"the program on port {port} takes connections but said nothing for {_TIMEOUT_S:.0f} "
            "s; it hangs, or the machine is overloaded; look at its log"
        ) from error
    except OSError as error:
        raise UserError(
            f"no node answers on port {port} of this machine; start one with `p2pdiloco join`, "
            "or name the port of its status page with --port"
        ) from error
    except HTTPException as error:
        raise UserError(_not_a_node(port, "it answers with something else than HTTP")) from error
    except (ValueError, RecursionError) as error:
        raise UserError(_not_a_node(port, "it answers with something else than JSON")) from error
    if not isinstance(status, dict) or "peer_id" not in status:
        raise UserError(_not_a_node(port, "its answer is not a node's status"))
    return status


def _default_status() -> JsonObject:
    try:
        return read_status(STATUS_PORT)
    except UserError:
        with suppress(UserError):
            return _status_in(last_node())
        raise


def _status_in(directory: Path) -> JsonObject:
    """Does not try the directory's lock, which could turn away a `join` at that moment."""
    if not (directory / JOIN_FILE).exists():
        raise UserError(f"there is no node in {directory}")
    if port := page_port(directory):
        try:
            status = read_status(port)
        except UserError as error:
            if isinstance(error.__cause__, TimeoutError):
                raise
        else:
            with suppress(OSError):  # Since the note was written, another may have taken the port.
                if status.get("directory") and directory.samefile(status["directory"]):
                    return status
    raise UserError(
        f"the node in {directory} does not answer; start it with `p2pdiloco join`, or name the "
        "port of its status page with --port"
    )


def summary(status: JsonObject) -> list[str]:
    """Returns an overview, then the figures of each card of the page, the headline first."""
    parts = _advice, _verdicts, _control, _overview, _whole_run, _accounts
    rows = [row for part in parts for row in part(status)]
    lines = [status["sentence"], *(f"{name:<14}{text}" for name, text in rows if text)]
    cards = {} if status["state"] == NodeState.PAUSED else figures.render(Status, status)
    for _, card in sorted(cards.items(), key=lambda each: each[0] != "headline"):
        lines.append("")
        for row in card:
            text = row["text"] or "not known yet"
            lines.append(f"{row['label'].lower():<19} {text:<13} {row['note']}".rstrip())
    return ["".join(c if c.isprintable() else " " for c in line) for line in lines]


def _advice(status: JsonObject) -> Iterator[tuple[str, str | None]]:
    problems = (each for each in status.get("findings", ()) if each["tone"] in ("warn", "bad"))
    yield from (("what to do", each["advice"]) for each in problems)
    yield from (("in progress", f"{p['what']}: {p['words']}") for p in status.get("progress", ()))


def _control(status: JsonObject) -> Iterator[tuple[str, str | None]]:
    if not (control := status.get("control")):
        return
    limits, threads = control["limits"], figures.plural(control["threads"], "thread")
    flags = (f"--{key.replace('_', '-')} {text}" for key, text in limits.items() if text)
    period = "in the limit's period" if limits["traffic"] else "today"
    yield "limits", " ".join(flags) or "none"
    yield "in use", f"{threads}, {decimal(control['traffic_bytes'])} of traffic {period}"
    yield "problem", control.get("problem")


def _verdicts(status: JsonObject) -> Iterator[tuple[str, str | None]]:
    if defences := status.get("defences"):
        yield from (("FAULTY", each["words"]) for each in defences["named"])
    if completion := status.get("completion"):
        yield "export with", completion["export_command"]
        yield "progress", completion["words"]


def _whole_run(status: JsonObject) -> Iterator[tuple[str, str | None]]:
    if access := status.get("access"):
        yield "access", access["words"]
        yield from (("join --via", address) for address in access["addresses"])
        yield from (("not admitted", f"{n:,}: {why}") for why, n in access["refusals"].items())
    yield from (("refused", f"{n:,}: {why}") for why, n in status["refusals"].items())
    if defences := status.get("defences"):
        yield "audits", defences["words"]
    yield from ((f"order {each['number']}", each["words"]) for each in status.get("orders") or ())


def _accounts(status: JsonObject) -> Iterator[tuple[str, str | None]]:
    overview = status.get("overview")
    members = overview["accounts"] if overview else status["members"]
    for member in members[:_MEMBERS_SHOWN]:
        facts = (
            name_and_id(member["peer"], member["name"]),
            member.get("invite_name") and f"invite {member['invite_name']}",
            f"{member['tokens_merged']:,} {figures.unit_of(status)}s merged"
            if overview
            else not member["alive"] and ("away" if member.get("has_left") else "silent"),
            member.get("is_revoked") and "revoked",
        )
        yield "member", ", ".join(fact for fact in facts if fact)
    if (total := overview["num_accounts"] if overview else status["num_members"]) > _MEMBERS_SHOWN:
        yield "", f"and {total - _MEMBERS_SHOWN} more"
    yield "problem", overview and overview["evaluation"]["problem"]


def _overview(status: JsonObject) -> list[tuple[str, str | None]]:
    """A node of version 0.1.0 reports no files or findings, and held-out loss only per byte."""
    learner, files, traffic = status["learner"] or {}, status.get("files", {}), status["traffic"]
    per_byte = None if learner.get("held_out_loss_per_token") else learner.get("held_out_loss")
    unit = figures.unit_of(status)
    sent, received = decimal(traffic["sent_bytes"]), decimal(traffic["received_bytes"])
    is_unexplained = learner.get("state") == LearnerState.RESTARTING and not status.get("findings")
    ledger = (
        "{processed} processed = {merged} merged + {pending} pending + {rejected_total} rejected "
        "+ {lost_total} lost ({unit})"
    )
    identity = [
        ("run", f"{status['run']['name']} ({status['run']['id']})".lstrip()),
        ("node", f"{status['node_name']} ({status['peer_id']})"),
    ]
    if status["state"] == NodeState.PAUSED:
        return [*identity, ("state", status["state"]), ("page", status["page_url"])]
    return [
        *identity,
        ("state", f"{status['state']}, learner {learner['state']}" if learner else status["state"]),
        ("held out", per_byte and unit == "token" and f"{per_byte:.3f} nats per byte"),
        ("last round", status["rounds"][0]["reason"] if status["rounds"] else "none yet"),
        ("others", f"{sum(m['alive'] and not m['is_self'] for m in status['members'])} alive"),
        ("synchronizer", None if status["disagreement"] else _synchronizer(status)),
        (f"{unit}s", status["tokens"] and ledger.format_map(status["tokens"])),
        ("traffic", f"{sent} sent, {received} received"),
        *(("data", note) for note in files.get("data_notes", ())),
        ("problem", learner["last_error"] if is_unexplained else None),
        ("page", status["page_url"]),
    ]


def _synchronizer(status: JsonObject) -> str:
    known = status["synchronizer"]
    who = "not known yet" if not known else "this node" if known["is_self"] else known["peer"]
    which = "of fragment 0, " if status.get("plan") else ""
    return f"{who} ({which}term {status['term']})"


def _not_a_node(port: int, problem: str) -> str:
    return (
        f"port {port} of this machine belongs to another program than p2pdiloco: {problem}; "
        "name the port of the node's status page with --port"
    )
