"""The messages that the bootstrap peer prints for its owner.

They are the welcome with the invites, new invites, the warning that early stopping or the best
model cannot work, and the result of the finished run.
"""

import shlex
from collections.abc import Iterator, Mapping, Sequence

from p2pdiloco.data.sharding.held_out import is_all_trained
from p2pdiloco.learn.early_stopping import COUNTED_MAX
from p2pdiloco.planning.evaluation import CHILD_START_S, curve_share, expected_points
from p2pdiloco.spec.files import row_files
from p2pdiloco_bootstrap.membership.addresses import relays_in
from p2pdiloco_daemon.network.audience import Audience
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import Scale, on_sample
from p2pdiloco_daemon.owner.bootstrap_peer.files.curves import curves_path
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    DEFAULT_INVITE,
    INVITE_DAYS,
    SHARED_INVITE,
)
from p2pdiloco_daemon.owner.preflight.forecast import read_evaluated_work
from p2pdiloco_daemon.owner.preflight.report import sharing_of
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.results import general_lines, result_lines, sample_lines
from p2pdiloco_daemon.status.whole_run import Evaluation, GeneralResult, ResultRow
from p2pdiloco_daemon.system.log_file import log_file_path
from p2pdiloco_daemon.system.private_text import printable_message
from p2pdiloco_daemon.system.terminal import Detail

OWNERS_COMMANDS = "to manage the run: p2pdiloco invite, members, revoke, amend, finish"

WAYS_OUT = """\
for people elsewhere, do one of these (docs/how-to/connecting.md):
  - share a VPN with them, such as Tailscale; its address is used without a flag
  - forward this peer's TCP port on your router, and add --announce OUTER_ADDRESS:PORT
  - run `p2pdiloco relay` on any machine that can be dialed, and add --relay TICKET"""

_TO_STOP = (
    "Ctrl-C stops this peer; members continue without it if they have a relay or dial each other"
)
_NO_INVITES = "the run has ended, so no invites are printed"
_INVITES_NEED_STAY = "the run has ended; add --stay to let friends fetch its model with an invite"
_TO_RESUME = "Ctrl-C stops this machine's part; type the same command again to resume"


def welcome(
    options: BootstrapPeerOptions,
    invites: Mapping[str, str] | None,
    audience: Audience,
    duties: Sequence[str],
) -> str:
    """Returns the full start message. `duties` are the lines that say what this peer does.

    `invites` is None if they were printed before the run was signed.
    """
    spec = options.signed.spec
    commands = f"{OWNERS_COMMANDS}, rollback" if spec.security.robust else OWNERS_COMMANDS
    lines = [
        f"run {spec.name}, id {options.signed.run_id}",
        f"reached at {', '.join(audience.addresses)}",
        f"data: {sharing_of(spec)}",
        *duties,
        *([] if invites is None else [invitation(options, invites, audience)]),
        commands,
        _TO_RESUME if options.exports else _TO_STOP,
    ]
    return "\n".join(lines)


def brief_welcome(
    options: BootstrapPeerOptions,
    invites: Mapping[str, str] | None,
    audience: Audience,
    duties: Sequence[str],
) -> str:
    """Returns the short start message of `train`, which begins with the invites."""
    lines = [
        *([] if invites is None else [brief_invitation(options, invites, audience)]),
        *(line for line in duties if not isinstance(line, Detail)),
        *([f"the full log is in {log_file_path()}"] if log_file_path() else []),
        _TO_RESUME,
    ]
    return "\n".join(lines)


def invitation(
    options: BootstrapPeerOptions, invites: Mapping[str, str], audience: Audience
) -> str:
    """Returns the full message with the invites."""
    is_shared = options.run.spec.security.robust and DEFAULT_INVITE in invites
    notes = [SHARED_INVITE] if is_shared else []
    return "\n".join(_inviting(options, invites, audience, "join", notes))


def brief_invitation(
    options: BootstrapPeerOptions, invites: Mapping[str, str], audience: Audience
) -> str:
    """Returns the short message with the invites, which says whether they give away any rows."""
    spec = options.run.spec
    has_rows = bool(row_files(spec)) if spec.genesis else spec.data.source != "own"
    may = "join and read the data" if has_rows else "join"
    return "\n".join(_inviting(options, invites, audience, may))


def new_invite(
    options: BootstrapPeerOptions, invites: Mapping[str, str], audience: Audience
) -> str:
    """Returns the message with the new invites, after this peer's addresses have changed."""
    listed = _listed(
        options, invites, ":", before="this peer's addresses have changed; newcomers need this "
    )
    return "\n".join([*listed, *_who_can_use(options, audience)])


def renewed_invites(options: BootstrapPeerOptions, invites: Mapping[str, str]) -> str:
    """Returns the message with new copies of unused invites, which now name members."""
    after = ", who has not joined yet; unlike the first, it also works while this machine is off:"
    return "\n".join(_listed(options, invites, after, before="new "))


def leaving_dependents(count: int) -> str:
    """Returns the warning that `count` members lose their relay when this peer stops."""
    who = "1 member depends" if count == 1 else f"{count} members depend"
    return (
        f"warning: {who} on this peer to reach the others, and cannot merge with them until it is "
        "back. Start it again, or run `p2pdiloco relay INVITE` on a machine that can be dialed "
        "before you stop it next time"
    )


def following(
    options: BootstrapPeerOptions, why_not_evaluated: str | None, no_room: str | None
) -> list[str]:
    """Returns the welcome's lines for a peer that follows the merges."""
    scale = Scale.of_run(options.signed.spec)
    best = f"and the best one by {scale.title}"
    if why_not_evaluated:
        best = f"but no best one: {why_not_evaluated}"
    elif no_room and scale.is_reward:
        best = f"but a best one only once it has the memory to evaluate: {no_room}"
    elif no_room:
        node = "a `p2pdiloco join` on this machine"
        if options.learner:
            node = "this machine's learner"
        best = f"but a best one only while {node} evaluates for it: to do so itself, {no_room}"
    return [
        Detail(f"curves: tensorboard --logdir {shlex.quote(str(curves_path(options.directory)))}"),
        Detail(f"this peer keeps the newest model, {best}"),
    ]


def not_following(reason: str) -> list[str]:
    """Returns the welcome's lines for a peer that does not follow the merges."""
    return [
        f"this peer does not follow the merges: {reason}",
        "for the model and its curves, use a member",
    ]


def evaluation_warnings(
    options: BootstrapPeerOptions, why_not_evaluated: str | None, no_room: str | None
) -> list[str]:
    """Returns a list with the one warning that applies, or an empty list.

    `why_not_evaluated` says why the bootstrap peer evaluates nothing, and `no_room` why it lacks
    the memory to evaluate without a learner. This reads a file, and blocks.
    """
    if why_not_evaluated:
        problem = _without_evaluation(options, why_not_evaluated)
    elif no_room and (options.signed.spec.traits.rolls_out or not options.learner):
        problem = _without_room(options, no_room)
    elif is_all_trained(options.signed.spec):
        problem = _without_held_out_data(options)
    else:
        problem = _without_time(options)
    return [f"warning: {problem}"] if problem else []


def farewell(
    options: BootstrapPeerOptions,
    tokens: int,
    how: str,
    evaluation: Evaluation,
    width: int,
    by_member: Sequence[ResultRow] = (),
    general: GeneralResult | None = None,
) -> str:
    """Returns the final message: sample answers, the losses, and how to export the model.

    `how` says how the run has ended, and `width` is the terminal's width.
    """
    unit = options.signed.spec.traits.unit
    lines = [f"the run is finished after {tokens:,} {unit}s; {how}"]
    scale = Scale.of_run(options.signed.spec)
    lines += sample_lines(evaluation.samples, general, scale.scored_on, width)
    results = evaluation.comparison, evaluation.comparison_problem
    lines += [printable_message(each) for each in results if each]
    lines += general_lines(general)
    lines += result_lines(by_member)
    if evaluation.problem and not (evaluation.comparison or by_member):
        lines.append(f"there is no final {scale.title}: {printable_message(evaluation.problem)}")
    return "\n".join([*lines, *_models(options, evaluation)])


def _inviting(
    options: BootstrapPeerOptions,
    invites: Mapping[str, str],
    audience: Audience,
    may: str,
    notes: Sequence[str] = (),
) -> list[str]:
    """Returns a welcome's lines about the invites. `may` says what their holders can do."""
    if not invites:
        return [_NO_INVITES]
    listed = _listed(options, invites, f", good for {INVITE_DAYS} days; whoever has it can {may}:")
    if options.only_shows_result:
        return [*listed, _INVITES_NEED_STAY]
    return [*listed, *_who_can_use(options, audience), *notes, f"next: {_how_to_join(options)}"]


def _listed(
    options: BootstrapPeerOptions, invites: Mapping[str, str], after: str, before: str = ""
) -> Iterator[str]:
    """Yields each invite on a line of its own for easy copying, and how its holder installs."""
    spec = options.run.spec
    for name, invite in invites.items():
        whose = "" if name == DEFAULT_INVITE else f" for {name}"
        yield from (f"{before}invite{whose}{after}", f"\n{invite}\n")
        yield from options.source.join_lines(invite, spec)
    yield from options.source.notes(is_script=bool(spec.model.module))


def _who_can_use(options: BootstrapPeerOptions, audience: Audience) -> list[str]:
    """Returns the lines that say who can reach this peer, with advice if not everybody can."""
    lines = [f"who can use it: {audience.words}"]
    notice = options.meeting.notice()
    if notice:
        lines.append(notice)
    answering = relays_in(audience.addresses)
    silent = [ticket for ticket in options.relays if ticket.peer not in answering]
    if silent:
        return lines + [
            f"warning: the relay at {', '.join(ticket.transports)} does not answer; see that it "
            "runs and that its port is open. A new invite is printed when it does"
            for ticket in silent
        ]
    return lines if audience.is_open or audience.is_local else [*lines, WAYS_OUT]


def _how_to_join(options: BootstrapPeerOptions) -> str:
    spec = options.run.spec
    if spec.model.module:
        return "call p2pdiloco.attach(model, optimizer, invite=INVITE) in each member's script"
    command = "p2pdiloco join INVITE"
    if spec.data.source == "own":
        command += " --data FILE_OR_FOLDER"
    if options.exports:
        return f"send each friend one invite, for `{command}`"
    return f"{command}, here in another terminal and on other machines"


def _without_evaluation(options: BootstrapPeerOptions, reason: str) -> str | None:
    if options.flags.patience:
        return f"--patience has no effect, since this peer evaluates nothing: {reason}"
    is_turned_off = options.flags.no_evaluate or options.flags.no_follow
    is_own_data = options.signed.spec.data.source == "own"  # The owner can do nothing about it.
    return None if is_turned_off or is_own_data else f"no best model is kept: {reason}"


def _without_room(options: BootstrapPeerOptions, reason: str) -> str:
    lost = "no best model is kept"
    if options.flags.patience:
        lost = f"--patience has no effect, and {lost},"
    if options.signed.spec.traits.rolls_out:
        return f"{lost} until this machine has the memory to evaluate: {reason}"
    return f"{lost} unless this machine trains too, as with `p2pdiloco train`: {reason}"


def _without_held_out_data(options: BootstrapPeerOptions) -> str | None:
    """Warns only about --patience, since the preflight report has covered the loss itself."""
    if not options.flags.patience:
        return None
    return "--patience cannot notice overfitting, since nothing is held out; add --eval-data"


def _without_time(options: BootstrapPeerOptions) -> str | None:
    """Returns a warning if the run is likely to have too few evaluations."""
    patience = options.flags.patience or 0
    if options.signed.spec.end_tokens and patience >= COUNTED_MAX:
        return (
            f"--patience {patience} cannot stop this run, since at most {COUNTED_MAX} evaluations "
            "count; choose a lower one"
        )
    forecast = read_evaluated_work(options.directory, options.signed.spec)
    if forecast is None:
        return None
    sample_share = curve_share(forecast.steps_s, forecast.standard_sample_s, forecast.held_out)
    num_points = expected_points(forecast.steps_s, sample_share * forecast.standard_sample_s)
    if num_points <= patience:  # One evaluation finds the best model, and `patience` must follow.
        return _too_short(patience, num_points, "train for longer")
    if options.learner:
        return None
    num_points = expected_points(forecast.steps_s, CHILD_START_S + forecast.standard_sample_s)
    if patience and num_points <= patience:
        return _too_short(patience, num_points, "train here too, with `p2pdiloco train`")
    return None


def _too_short(patience: int, num_points: int, advice: str) -> str:
    if num_points:
        return (
            f"--patience {patience} is unlikely to stop this run, which has time for about "
            f"{plural(num_points, 'evaluation')}; choose a lower one, or {advice}"
        )
    lost = "it keeps no earlier best model"
    if patience:
        lost = f"--patience has no effect and {lost}"
    return f"this run is likely to end before its first evaluation, so {lost}; {advice}"


def _models(options: BootstrapPeerOptions, evaluation: Evaluation) -> list[str]:
    """Describes the final and the best model, with the export commands that the owner needs."""
    unit = options.signed.spec.traits.unit
    command = options.export_command
    scale = Scale.of_run(options.signed.spec)
    final_value = evaluation.reward if scale.is_reward else evaluation.loss
    best_value = evaluation.best_reward if scale.is_reward else evaluation.best_loss
    sample = on_sample(evaluation.num_examples or 0)
    score = ""
    if final_value is not None and not evaluation.problem:
        score = (
            f" ({scale.title} {final_value:.4f}{scale.and_accuracy(evaluation.accuracy)}{sample})"
        )
    lines = [] if options.exports else [f"the final model{score}: {command}"]
    if evaluation.earlier_model:
        how = "" if options.exports else f": {command}"
        lines = [f"{evaluation.earlier_model}{how}", f"the final model{score}: {command} --newest"]
    elif best_value is not None and best_value != final_value:
        best = f"{best_value:.4f}{sample}, at {evaluation.best_tokens:,} {unit}s"
        lines.append(f"the best model ({best}): {command} --best")
    if not options.exports:
        lines.append("this peer serves late members until you press Ctrl-C")
    return lines
