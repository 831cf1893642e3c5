"""Warns the owner, before the run starts, if early stopping or the best model cannot work."""

from p2pdiloco.data.sharding.held_out import is_all_trained
from p2pdiloco.learn.early_stopping import COUNTED_MAX
from p2pdiloco.planning.evaluation import (
    CHILD_START_S,
    curve_share,
    expected_points,
)
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.preflight.work_forecast import read_evaluated_work
from p2pdiloco_daemon.status.figures import plural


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
