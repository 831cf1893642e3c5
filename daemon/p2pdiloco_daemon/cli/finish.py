"""`p2pdiloco finish`: ends the run, at once or after a cool-down.

A cool-down is an amendment that sets a near end, towards which the learning rate decays to zero.
"""

import argparse
import math
import re
from contextlib import suppress
from dataclasses import replace
from fractions import Fraction

from p2pdiloco.display import duration
from p2pdiloco.errors import UserError
from p2pdiloco.optim.averaging import is_averaged
from p2pdiloco.protocol.learning.steering import DECAYED_SHARE
from p2pdiloco.protocol.signed.orders import Finish
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.cli.peers.owner import OwnedRun, add_run_options, is_current
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import SKIP_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.system.number_arguments import token_count

COOL_DOWN_SHARE = Fraction(1, 5)
"""The default length of a cool-down, as a share of the tokens merged so far."""


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "finish",
        description="Ends the run for good. The members stop training, merge their last work, and "
        "exit once all hold the same model.",
    )
    how = parser.add_mutually_exclusive_group()
    how.add_argument(
        "--cool-down",
        nargs="?",
        const=COOL_DOWN_SHARE,
        type=share_or_tokens,
        metavar="LENGTH",
        help="first train a little longer while the learning rate falls to zero, which gives a "
        "better model: a share of the tokens merged so far (default: 20%%), or tokens, such as 5M",
    )
    how.add_argument(
        "--skip-evaluation",
        action="store_true",
        help="do not wait for the final evaluation or the members' results, so that `train` "
        "exports as soon as it has checked any work that a member did alone; a run that has "
        "reached its end can still be extended",
    )
    add_run_options(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    owned = OwnedRun.open(arguments.dir, arguments.wanted_run, arguments.key)
    if arguments.skip_evaluation:
        _skip_evaluation(owned)
        known = owned.members()
        is_up_to_date = known.num_orders == len(owned.files.orders().orders)
        if (known.is_ending or known.is_finished) and is_up_to_date:
            return 0
    if arguments.cool_down:
        _cool_down(owned, arguments.cool_down)
    else:
        _finish(owned)
    print("each peer says when it holds the final model, and how to export it")
    return 0


def share_or_tokens(text: str) -> Fraction | int:
    """Parses a share such as 20% or 0.2 into a Fraction, and tokens such as 5M into an int."""
    if re.fullmatch(r"[0-9]{1,3}(\.[0-9]{1,9})? ?%|0?\.[0-9]{1,9}", text):
        share = Fraction(text.rstrip(" %"))
        if "%" in text:
            share /= 100
        if share:
            return share
    elif not re.fullmatch(r"[0-9.]{1,3}", text):  # A bare 20 is refused: it may well mean 20%.
        with suppress(argparse.ArgumentTypeError):
            return token_count(text)
    raise argparse.ArgumentTypeError(
        f"expected a share such as 20% or 0.2, or tokens such as 500k or 5M, got {text!r}"
    )


def _skip_evaluation(owned: OwnedRun) -> None:
    """Leaves the request that the bootstrap peer takes within a second, or at its next start."""
    request = owned.files.directory / SKIP_FILE
    with disk_access(request):
        request.touch()
    when = "" if is_current(owned.members()) else " when the bootstrap peer runs again"
    print(f"the evaluation is skipped{when}")


def _finish(owned: OwnedRun) -> None:
    """Orders the run to end now, or sends that order again if it was given before."""
    with owned.files.locked():
        log = owned.files.orders()
        earlier = next((each for each in log.orders if isinstance(each.body, Finish)), None)
        order = earlier or owned.files.issue(log, owned.owner, Finish())
    print(f"the run {'was told to end before' if earlier else 'ends once the last work is merged'}")
    spec = owned.spec
    end = log.end_instead_of(spec.end_tokens)
    is_decayed = end and owned.members().tokens_merged >= DECAYED_SHARE * end
    if not (earlier or is_decayed or _why_no_cool_down(spec)):
        averages = is_averaged(spec) and not end
        instead = ", so `export` writes an average of recent models" if averages else ""
        print(
            f"its learning rate has not decayed{instead}; another time, `finish --cool-down` "
            "lets it fall first"
        )
    owned.spread(order)


def _cool_down(owned: OwnedRun, length: Fraction | int) -> None:
    """Amends the run to end after `length` more tokens, unless it ends by then anyway.

    A Fraction is a share of the tokens merged so far. An end that follows from the roster is always
    amended, because it could still move, or be put off for an absent member.
    """
    reason = _why_no_cool_down(owned.spec)
    if reason:
        raise UserError(f"the run {owned.spec.name} cannot cool down: {reason}")
    with owned.files.locked():
        known = owned.members()
        log = owned.files.orders()
        if log.has_finish:
            raise UserError(f"the run {owned.spec.name} was ended by `finish`, which is final")
        current_end = log.end_instead_of(owned.spec.end_tokens)
        is_up_to_date = known.num_orders == len(log.orders)
        if known.is_finished and is_up_to_date:
            print("the run has reached its end, so nothing is changed")
            return
        merged = _tokens_merged(known)
        more_tokens = math.ceil(length * merged) if isinstance(length, Fraction) else length
        end = merged + more_tokens
        if current_end and current_end <= end and not log.ends_by_roster:
            print(f"the run ends after {current_end:,} tokens anyway, so nothing is changed")
            print(_time_left(current_end, known))
            return
        end = min(end, current_end or end)
        order = owned.files.issue(log, owned.owner, replace(log.amendment, end_tokens=end))
    print(f"the learning rate falls to zero, and the run ends after {end:,} tokens")
    print(_time_left(end, known))
    owned.spread(order)


def _why_no_cool_down(spec: RunSpec) -> str | None:
    """Returns why the run's learning rate cannot decay towards a new end, or None if it can."""
    if spec.model.module:
        return "each member's script sets its own learning rate"
    if spec.inner.schedule != "linear":
        muon = " and --muon-lr" if spec.inner.optimizer == "muon" else ""
        return (
            f'its inner.schedule is "{spec.inner.schedule}", which does not follow the end. Lower '
            f"the rate in a few steps with `p2pdiloco amend --inner-lr`{muon}, then end the run "
            "with `p2pdiloco finish` or `p2pdiloco amend --end-tokens`"
        )
    return None


def _tokens_merged(known: MembersFile) -> int:
    """Returns the current number of merged tokens. Raises UserError if it is unknown or zero.

    An end that was computed from a stale number could stop the run without any decay.
    """
    if not (is_current(known) and known.versions):
        raise UserError(
            "the run's progress is unknown, because its bootstrap peer is not running or does not "
            "follow the merges; start `p2pdiloco bootstrap` again, or read the merged tokens on a "
            "member's page and give `p2pdiloco amend --end-tokens` a fifth more"
        )
    if not known.tokens_merged:
        raise UserError("nothing has been merged yet; leave out --cool-down")
    return known.tokens_merged


def _time_left(end: int, known: MembersFile) -> str:
    """Returns a line on the tokens and the time that are left until `end` tokens are merged."""
    left = end - known.tokens_merged
    if left <= 0:
        return "it has reached that end"
    if not known.tokens_per_s:
        return f"{left:,} tokens are left, but no member is training just now"
    left_s = math.ceil(left / known.tokens_per_s)
    return f"{left:,} tokens are left, about {duration(left_s)} at the members' present speed"
