"""Prints `p2pdiloco status` from a run's directories, for when no status page answers."""

import json
from dataclasses import asdict

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError
from p2pdiloco_daemon.member.saved_progress import SavedProgress
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile, read_members
from p2pdiloco_daemon.status.figures import JsonObject, plural
from p2pdiloco_daemon.storage.exports import export_command
from p2pdiloco_daemon.storage.layout import is_undelivered
from p2pdiloco_daemon.storage.local_runs import LocalPeer, LocalRun, Need
from p2pdiloco_daemon.storage.node_directory import how_to_confirm
from p2pdiloco_daemon.storage.succession import is_changing_run
from p2pdiloco_daemon.training.run_result import Result, saved_result
from p2pdiloco_daemon.workflows.export.freshness import newest_peer, saved_progress, signed_spec_of


def show_saved(run: LocalRun, as_json: bool) -> int:
    """Prints the run's saved state, and returns 0 if it is finished or its bootstrap peer runs.

    Otherwise it raises UserError after printing, because programs take the exit code 0 to mean that
    there is nothing to start.
    """
    saved = saved_progress(newest_peer(run), run)
    serves = any(not peer.is_node and peer.is_running for peer in run.peers)
    status = _document(run, saved, serves)
    print(json.dumps(status) if as_json else "\n".join(map(printable, _lines(status))))
    if saved.is_final or serves or _has_ended_alone(run, saved):
        return 0
    bootstrap_peer = run.peer(Need.BOOTSTRAP_PEER)
    if bootstrap_peer:
        raise UserError(
            f"the bootstrap peer in {bootstrap_peer.directory} is not running; start it as before, "
            "with `p2pdiloco train` or `bootstrap`"
        )
    directory = saved.peer.directory
    raise UserError(
        f"the node in {directory} does not answer; start it with `p2pdiloco join`, or name "
        "another node's directory with --dir"
    )


def _has_ended_alone(run: LocalRun, saved: SavedProgress) -> bool:
    """Returns whether a member's node has finished with a model that nobody has confirmed.

    This is never so on the owner's machine. There the run counts as stopped, because it is the
    owner who has to start it again.
    """
    return saved.has_finished and not saved.is_final and not run.peer(Need.BOOTSTRAP_PEER)


def _is_outdated(peer: LocalPeer) -> bool:
    signed = signed_spec_of(peer)
    return signed is not None and signed.is_outdated


def _document(run: LocalRun, saved: SavedProgress, serves: bool) -> JsonObject:
    """Returns the saved state as JSON, with the field names of a live status where they apply.

    `serves` says whether the run's bootstrap peer is running on this machine.
    """
    directory = saved.peer.directory
    if serves and any(is_changing_run(peer.directory) for peer in run.peers if not peer.is_node):
        state = "serving"
        sentence = "The run is being upgraded to this release, and has no page yet."
    elif saved.is_final:
        state = "finished"
        sentence = "The run is finished."
    elif _has_ended_alone(run, saved):
        state = "finished"
        advice = how_to_confirm(directory, saved.peer.is_running)
        sentence = f"This node has finished, but no other machine has confirmed its model. {advice}"
    elif serves and _is_outdated(saved.peer):
        state = "serving"
        sentence = (
            "The bootstrap peer runs another version of p2pdiloco; stop it and start it again."
        )
    elif serves:
        state = "serving"
        sentence = "The bootstrap peer is starting, and has no page yet."
    else:
        state = "stopped"
        sentence = "Stopped on this machine before the end of the run."
    if saved.is_final and is_undelivered(directory):
        sentence += " Its owner may lack the final model; `p2pdiloco join` serves it."
    command = export_command(directory, run.id, is_owner=not saved.peer.is_node)
    result = _result_of(saved)
    known = read_members(directory) or MembersFile()
    return {
        "run": {
            "id": run.id,
            "membership_id": run.membership_id,
            "name": run.name,
            "unit": saved.unit,
        },
        "state": state,
        "sentence": sentence,
        "directory": str(directory.absolute()),
        "num_members": sum(each.is_member and not each.is_relay for each in known.members) or None,
        "result": asdict(result.summary) if result else None,
        "completion": {
            "tokens_merged": saved.tokens,
            "end_tokens": saved.end_tokens,
            "percent": saved.percent,
            "is_final": saved.is_final,
            "words": saved.words if saved.has_model else "no merged model is here",
            "export_command": command if saved.has_model else None,
        },
    }


def _result_of(saved: SavedProgress) -> Result | None:
    signed = signed_spec_of(saved.peer) if saved.has_finished else None
    return saved_result(saved.peer.directory, signed) if signed else None


def _lines(status: JsonObject) -> list[str]:
    result = status["result"]
    rows = {
        "run": f"{status['run']['name']} ({status['run']['id']})".lstrip(),
        "state": status["state"],
        "progress": status["completion"]["words"],
        "result": printable(result["comparison"] or "") if result else None,
        "members": plural(status["num_members"], "member") if status["num_members"] else None,
        "directory": status["directory"],
        "export with": status["completion"]["export_command"],
    }
    return [status["sentence"], *(f"{name:<14}{text}" for name, text in rows.items() if text)]
