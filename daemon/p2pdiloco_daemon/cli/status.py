"""`p2pdiloco status`: prints the state of this machine's node and bootstrap peer.

It fetches the JSON document behind each peer's status page, which `status.view.Status` describes,
and prints rows of a label and a text: `brief` by default, and each peer's `summary` with `--all`.
If no peer answers, `saved_status` reads their directories instead.

Only a bootstrap peer's document has the section "overview", its view of the whole run.
"""

import json
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

from rich.filesize import decimal

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError
from p2pdiloco.protocol.names import name_and_id
from p2pdiloco_daemon.cli.node_client import (
    NodeChoice,
    Target,
    followed_from,
    in_directory,
    on_port,
    read_status,
)
from p2pdiloco_daemon.options.flags import Flag
from p2pdiloco_daemon.options.shared import JSON
from p2pdiloco_daemon.status import figures
from p2pdiloco_daemon.status.view import JsonObject, LearnerState, NodeState, Status
from p2pdiloco_daemon.storage.layout import JOIN_FILE, SPEC_FILE
from p2pdiloco_daemon.storage.local_runs import LocalRun, Need, Purpose, choose_run, run_of
from p2pdiloco_daemon.storage.ownership import refuse_relay
from p2pdiloco_daemon.storage.page_file import Page, running_page

_MEMBERS_SHOWN = 10
"""The most members that the summary lists."""
_MEMBERS_IN_BRIEF = 5
"""With this many members, the brief form fits a terminal of 24 lines."""


@dataclass(frozen=True, kw_only=True)
class StatusOptions(NodeChoice):
    all: Annotated[bool, Flag("print every figure of both pages")] = False
    json: Annotated[bool, JSON] = False


def run(options: StatusOptions) -> int:
    """Prints the main facts of the status pages of the run's node and bootstrap peer.

    If neither answers on this machine, it tells from their directories how far the run is, and
    exits with 2 unless it is finished.

    Example: p2pdiloco status
    """
    node, local = _chosen(options)
    status = _status_with_token(node.page) if node and node.page else None
    bootstrap_peer = _bootstrap_peer_status(local) if local else None
    main = status or bootstrap_peer
    if not main:
        assert local
        # Imported late, because asking a running node needs neither pydantic nor the storage.
        from p2pdiloco_daemon.cli.saved_status import show_saved

        return show_saved(local, options.json)
    if status and bootstrap_peer and bootstrap_peer["remaining"]:
        main = status | {"remaining": bootstrap_peer["remaining"]}  # This machine is not done.
    if options.json:
        document = main | {"first_peer": bootstrap_peer} if bootstrap_peer else main
        print(json.dumps(document))
    elif not options.all:
        print(*brief(main, bootstrap_peer or main), sep="\n")
    elif status and bootstrap_peer:
        print(*summary(main), "", "The bootstrap peer:", *summary(bootstrap_peer), sep="\n")
    else:
        print(*summary(main), sep="\n")
    if node and not status:
        print(f"this is the bootstrap peer's status; {node} does not answer", file=sys.stderr)
    return 0


def _chosen(options: StatusOptions) -> tuple[Target | None, LocalRun | None]:
    """Returns the node to ask and its run.

    The node is None if only a bootstrap peer is meant. The run is None if it is not known, as with
    `--port`.
    """
    directory = options.dir
    if directory is None:
        if options.port is not None:
            return on_port(options.port), None
        local = choose_run(options.run, Need.ANY, Purpose.READ)
        member = local.peer(Need.NODE)
        local.announce(member)
        return in_directory(member.directory) if member else None, local
    refuse_relay(directory)
    directory = followed_from(directory)
    local = run_of(directory)
    # A directory with a spec, but without the file that `join` writes, is a bootstrap peer's.
    if (directory / SPEC_FILE).exists() and not (directory / JOIN_FILE).exists():
        return None, LocalRun(local.peers[:1])
    node = in_directory(directory)
    peers = [local.peers[0]]
    if node.page:
        peers += [peer for peer in local.peers[1:] if not peer.is_node]
    return node, LocalRun(tuple(peers))


def _bootstrap_peer_status(local: LocalRun) -> JsonObject | None:
    """Returns the status of the run's bootstrap peer, or None unless it runs here and answers."""
    peer = local.peer(Need.BOOTSTRAP_PEER)
    page = running_page(peer.directory) if peer else None
    with suppress(UserError):
        return _status_with_token(page) if page else None
    return None


def _status_with_token(page: Page) -> JsonObject:
    """Returns the status and the page's token, which the page itself never sends."""
    return read_status(page) | {"page_token": page.token}


def brief(own: JsonObject, whole: JsonObject) -> list[str]:
    """Returns one screen of lines: what this machine does, what is wrong, and how the run goes.

    `own` is the status of this machine's node, and `whole` that of its bootstrap peer. If only one
    of them is there, it serves as both.
    """
    if whole["remaining"]:  # The node may be finished, but this machine is not.
        own = whole
    # The owner's node follows the run during a pause, which its sentence therefore does not name.
    pause = None if whole["state"] == "paused" else (whole["control"] or {}).get("pause")
    rows = [
        ("paused", pause["sentence"] if pause else None),
        *_advice(own),
        *_outcome_rows(whole),
        ("whole run", None if whole is own else whole["sentence"]),
        *_advice(whole),
        _run_row(own),
        *_member_rows(whole, _MEMBERS_IN_BRIEF),
        ("problem", (own["control"] or {}).get("problem")),
        ("for newcomers", (own["access"] or {}).get("join_command")),
        ("page", _address(whole)),
        ("node's page", None if whole is own else _address(own)),
    ]
    lines = [own["sentence"], *_row_lines(dict.fromkeys(rows))]
    lines += _card_lines(_cards(whole).get("headline", []))
    return [*map(printable, lines), "", "`--all` shows the rest."]


def summary(status: JsonObject) -> list[str]:
    """Returns all lines on a peer: its rows, then each card of the page, the headline first."""
    parts = _advice, _outcome_rows, _control, _main_rows, _access_and_orders, _member_rows
    lines = [status["sentence"], *_row_lines(row for part in parts for row in part(status))]
    for _, card in sorted(_cards(status).items(), key=lambda each: each[0] != "headline"):
        lines += _card_lines(card)
    return [printable(line) for line in lines]


def _row_lines(rows: Iterable[tuple[str, str | None]]) -> list[str]:
    return [f"{name:<14}{text}" for name, text in rows if text]


def _cards(status: JsonObject) -> dict[str, list[JsonObject]]:
    """Returns the figures that the peer's page shows, by card."""
    cards = {} if status["state"] == NodeState.PAUSED else figures.render(Status, status)
    if _only_serves(status) and not status["result"]:
        cards.pop("headline", None)  # Its figures are about training, so the page hides it too.
    return cards


def _card_lines(card: list[JsonObject]) -> Iterator[str]:
    """Yields an empty line and the card's figures, or nothing if it has none."""
    if card:
        yield ""
    for row in card:
        text = row["text"] or "not known yet"
        note = f"({row['note']})" if row["note"] and not row["text"] else row["note"]
        yield f"{row['label'].lower():<19} {text:<13} {note}".rstrip()


def _address(status: JsonObject) -> str | None:
    """Returns the address that opens the whole page."""
    token = status.get("page_token")
    return f"{status['page_url']}?token={token}" if token else status["page_url"]


def _run_row(status: JsonObject) -> tuple[str, str]:
    return "run", f"{status['run']['name']} ({status['run']['id']})".lstrip()


def _only_serves(status: JsonObject) -> bool:
    """Returns whether the node holds a finished run's model, and has started no learner."""
    learner = status["learner"] or {}
    return learner.get("state") == LearnerState.STOPPED and bool(status["fragments"])


def _last_round(status: JsonObject) -> str | None:
    if status["rounds"]:
        return str(status["rounds"][0]["reason"])
    return None if _only_serves(status) else "none yet"


def _advice(status: JsonObject) -> Iterator[tuple[str, str | None]]:
    """Yields rows with the advice for each problem, and with the work that is in progress."""
    for finding in status["findings"]:
        if finding["tone"] in ("warn", "bad"):
            yield "what to do", finding["advice"]
    for work in status["progress"]:
        yield "in progress", f"{work['what']}: {work['words']}"


def _control(status: JsonObject) -> Iterator[tuple[str, str | None]]:
    """Yields rows on the node's limits, and on the threads and traffic that it uses."""
    control = status["control"]
    if not control:
        return
    limits = control["limits"]
    threads = figures.plural(control["threads"], "thread")
    flags = (f"--{key.replace('_', '-')} {text}" for key, text in limits.items() if text)
    period = "in the limit's period" if limits["traffic"] else "today"
    yield "limits", " ".join(flags) or "none"
    yield "in use", f"{threads}, {decimal(control['traffic_bytes'])} of traffic {period}"
    yield "problem", control["problem"]


def _outcome_rows(status: JsonObject) -> Iterator[tuple[str, str | None]]:
    """Yields rows on the flagged members, the export command, the progress and the results."""
    defences = status["defences"]
    if defences:
        for flagged in defences["named"]:
            yield "FAULTY", flagged["words"]
    completion = status["completion"]
    saved = (status["overview"] or {}).get("saved_model")
    if completion:
        if saved:
            yield "model", saved["folder"]
        elif not status["remaining"]:
            yield "export with", completion["export_command"]
            if completion["is_final"] and status["ollama"]:
                yield "for Ollama", status["ollama"]["command"]
        yield "progress", completion["words"]
    yield "deadline", (status["deadline"] or {}).get("words")
    for row in status["results"]:
        yield "result", f"{row['member']}: {row['words']}"
        yield "warning", row["warning"]


def _access_and_orders(status: JsonObject) -> Iterator[tuple[str, str | None]]:
    """Yields rows on access to the run, refusals, audits and the owner's orders.

    An audit is a member's recomputation of a merge, and an order is a signed command such as a
    revocation.
    """
    access = status["access"]
    if access:
        yield "access", access["words"]
        for address in access["addresses"]:
            yield "join --via", address
        if access["join_command"]:
            yield "for newcomers", access["join_command"]
            yield "", f"who can use it: {access['join_audience']}"
        for reason, count in access["refusals"].items():
            yield "not admitted", f"{count:,}: {reason}"
    for reason, count in status["refusals"].items():
        yield "refused", f"{count:,}: {reason}"
    defences = status["defences"]
    if defences:
        yield "audits", defences["words"]
    for order in status["orders"] or ():
        yield f"order {order['number']}", order["words"]


def _member_rows(
    status: JsonObject, shown: int = _MEMBERS_SHOWN
) -> Iterator[tuple[str, str | None]]:
    """Yields a row for each member. A bootstrap peer's `overview` adds their merged tokens."""
    overview = status["overview"]
    members = overview["accounts"] if overview else status["members"]
    paths = {each["peer"]: each["words"] for each in status["network"]["paths"]}
    for member in members[:shown]:
        yield "member", _describe_member(member, status, paths.get(member["peer"]))
    total = overview["num_accounts"] if overview else status["num_members"]
    if total > shown:
        yield "", f"and {total - shown} more"
    if overview:
        yield "problem", overview["evaluation"]["problem"]
        for refusal in overview["refused_newcomers"]:
            yield "refused", refusal


def _describe_member(member: JsonObject, status: JsonObject, path: str | None) -> str:
    """Returns the text of a member's row. `path` says how this peer is connected to the member."""
    facts = [name_and_id(member["peer"], member["name"])]
    if member.get("invite_name"):
        facts.append(f"invite {member['invite_name']}")
    if status["overview"]:
        facts.append(f"{member['tokens_merged']:,} {figures.unit_of(status)}s merged")
    elif not member["alive"]:
        facts.append("away" if member.get("has_left") else "silent")
    if member.get("is_revoked"):
        facts.append("revoked")
    elif member.get("stage"):
        detail = member["obstacle"] or member["download"] or member.get("work")
        facts.append(f"{member['stage']} ({detail})" if detail else member["stage"])
    if path and not member.get("has_left"):
        facts.append(path)
    return ", ".join(facts)


def _main_rows(status: JsonObject) -> list[tuple[str, str | None]]:
    """Returns the main rows, as pairs of a label and a text. Rows without text are not printed."""
    learner = status["learner"] or {}
    unit = figures.unit_of(status)
    sent = decimal(status["traffic"]["sent_bytes"])
    received = decimal(status["traffic"]["received_bytes"])
    ledger = (
        "{processed} processed = {merged} merged + {pending} pending + {rejected_total} rejected "
        "+ {lost_total} lost ({unit})"
    )
    identity = [_run_row(status), ("node", f"{status['node_name']} ({status['peer_id']})")]
    ledger_text = ledger.format_map(status["tokens"]) if status["tokens"] else None
    tokens = (f"{unit}s", ledger_text)
    if status["state"] == NodeState.PAUSED:
        return [*identity, ("state", status["state"]), tokens, ("page", _address(status))]
    num_others = sum(member["alive"] and not member["is_self"] for member in status["members"])
    return [
        *identity,
        ("state", f"{status['state']}, learner {learner['state']}" if learner else status["state"]),
        ("last round", _last_round(status)),
        ("others", f"{num_others} alive"),
        # Only a run that gossips reports a disagreement, and such a run has no synchronizer.
        ("synchronizer", None if status["disagreement"] else _synchronizer(status)),
        ("pacing", _pacing(status)),
        tokens,
        ("traffic", f"{sent} sent, {received} received"),
        *(("data", note) for note in status["files"]["data_notes"]),
        ("page", _address(status)),
    ]


def _synchronizer(status: JsonObject) -> str:
    """Names the node that merges at present, and its term."""
    known = status["synchronizer"]
    if not known:
        who = "not known yet"
    elif known["is_self"]:
        who = "this node"
    else:
        names = {member["peer"]: member["name"] for member in status["members"]}
        who = name_and_id(known["peer"], names.get(known["peer"], ""))
    which = "of fragment 0, " if status["plan"] else ""
    return f"{who} ({which}term {status['term']})"


def _pacing(status: JsonObject) -> str | None:
    """Returns the pacing policy and the next merge, or None unless the run is paced."""
    pacing = status["pacing"]
    return f"{pacing['policy']}: {pacing['sentence']}" if pacing else None
