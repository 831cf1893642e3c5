"""`p2pdiloco start`, `amend` and `finish`: the owner's orders on when a run starts and ends.

An amendment may also change the learning rates. A cool-down is an amendment that sets a near end,
towards which the learning rate decays to zero.
"""

import argparse
import math
import re
from contextlib import suppress
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Annotated

from p2pdiloco.display import duration
from p2pdiloco.errors import UserError
from p2pdiloco.optim.averaging import is_averaged
from p2pdiloco.protocol.learning.steering import DECAYED_SHARE
from p2pdiloco.protocol.signed.orders import Amendment, Finish, Start
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.cli.owned_run import OwnedRun, OwnerOptions, is_current
from p2pdiloco_daemon.options.flags import Flag
from p2pdiloco_daemon.options.numbers import positive_number_of, token_count
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import read_deadline_file
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import SKIP_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile
from p2pdiloco_daemon.storage.files import disk_access

LEAD_VERSIONS = 2
"""How many versions ahead of the newest merge new learning rates take effect.

This gives every member time to receive the order before the first merge that uses them.
"""
COOL_DOWN_SHARE = Fraction(1, 5)
"""The default length of a cool-down, as a share of the tokens merged so far."""


def run_start(options: OwnerOptions) -> int:
    """Ends the wait of a run that has --wait-for, or that waits for a member with its own data.

    The members that are ready train, and the others can join later.

    Example: p2pdiloco start
    """
    owned = OwnedRun.open(options)
    name = owned.spec.name
    # A run on the members' own data waits whenever one is absent, and each order ends one wait.
    if owned.spec.keeps_roster:
        with owned.files.locked():
            order = owned.files.issue(owned.files.orders(), owned.owner, Start())
        print(f"the run {name} continues without the members that are absent; they can join later")
        owned.spread(order)
        return 0
    if not owned.spec.sync.wait_for:
        print(f"the run {name} waits for nobody: each member trains as soon as it is ready")
        return 0
    with owned.files.locked():
        log = owned.files.orders()
        earlier = next((each for each in log.orders if isinstance(each.body, Start)), None)
        order = earlier or owned.files.issue(log, owned.owner, Start())
    if earlier:
        print(f"the run {name} was told to start before")
    elif owned.members().tokens_merged:
        print(f"the run {name} has started already")
    else:
        print(f"the run {name} starts with the members that are ready; others can join later")
    owned.spread(order)
    return 0


def _rate_flag(help: str, most: float) -> Flag:
    """Returns the flag of a learning rate above 0 and up to `most`."""

    def rate(text: str) -> float:
        with suppress(ValueError):
            if 0 < float(text) <= most:
                return float(text)
        raise argparse.ArgumentTypeError(
            f"expected a rate above 0 and up to {most}, such as 3e-4, got {text!r}"
        )

    return Flag(help, parse=rate, metavar="RATE")


@dataclass(frozen=True, kw_only=True)
class AmendOptions(OwnerOptions):
    inner_lr: Annotated[float | None, _rate_flag("the peak learning rate of AdamW", 1)] = None
    muon_lr: Annotated[float | None, _rate_flag("the peak learning rate of Muon", 1)] = None
    outer_lr: Annotated[float | None, _rate_flag("the learning rate of the merges", 10)] = None
    end_tokens: Annotated[
        int | None,
        Flag(
            "end after this many tokens, such as 50M", parse=token_count, metavar="N", one_of="end"
        ),
    ] = None
    epochs: Annotated[
        float | None,
        Flag(
            "end after this many passes over the data",
            parse=positive_number_of("epochs"),
            metavar="N",
            one_of="end",
        ),
    ] = None
    no_end: Annotated[bool, Flag("train until `p2pdiloco finish`", one_of="end")] = False


def run_amend(options: AmendOptions) -> int:
    """Changes a run that has started, for all members.

    New learning rates apply from one version of the model on, and a new end at once. What is not
    named stays as it is. Do not edit the run's file.

    Example: p2pdiloco amend --epochs 5
    """
    owned = OwnedRun.open(options)
    rates = _rates(options, owned.spec)
    end_tokens = _end_tokens(options, owned)
    if not rates and end_tokens is None:
        raise UserError("name what to change, for example --outer-lr 0.5 or --end-tokens 50M")
    with owned.files.locked():
        known = owned.members()
        log = owned.files.orders()
        if log.has_finish:
            raise UserError(f"the run {owned.spec.name} was ended by `finish`, which is final")
        before = log.amendment
        after = before
        if rates:
            from_version = max(known.versions) + LEAD_VERSIONS if known.versions else 0
            after = replace(after, **rates, from_version=from_version)  # type: ignore[arg-type]
        if end_tokens is not None:
            after = replace(after, end_tokens=end_tokens)
        order = owned.files.issue(log, owned.owner, after)
    if rates:
        print(*_describe_rates(before, after, owned.spec), sep="\n")
    if end_tokens is not None:
        print(_describe_end(end_tokens, known))
        if read_deadline_file(owned.files.directory).deadline:
            print("`train` still ends it by the time of --until; `--forget until` takes that back")
    owned.spread(order)
    return 0


def _rates(options: AmendOptions, spec: RunSpec) -> dict[str, float]:
    """Returns the given learning rates by their fields in `Amendment`.

    Raises UserError for a rate that this run does not use.
    """
    if spec.model.module and (options.inner_lr or options.muon_lr):
        raise UserError(f"in the run {spec.name} each member's script sets its own learning rate")
    if options.muon_lr and spec.inner.optimizer != "muon":
        raise UserError(f"the run {spec.name} does not use Muon; its rate is --inner-lr")
    given = {
        "inner_learning_rate": options.inner_lr,
        "muon_learning_rate": options.muon_lr,
        "outer_learning_rate": options.outer_lr,
    }
    return {name: rate for name, rate in given.items() if rate}


def _end_tokens(options: AmendOptions, owned: OwnedRun) -> int | None:
    """Returns the new end in tokens, 0 for `--no-end`, or None if the end is not to change."""
    if options.epochs is None:
        return 0 if options.no_end else options.end_tokens
    spec = owned.spec
    assert spec.genesis
    epoch_tokens = owned.files.orders().roster.epoch_tokens or spec.genesis.epoch_tokens
    if not epoch_tokens:
        raise UserError(
            f"the run {spec.name} has no epochs, because the size of its data is not known; "
            "use --end-tokens"
        )
    return math.ceil(options.epochs * epoch_tokens)


def _describe_rates(before: Amendment, after: Amendment, spec: RunSpec) -> list[str]:
    """Returns lines that compare each learning rate before and after the amendment."""
    old_rates = _rates_in_force(before, spec)
    start = f"version {after.from_version}" if after.from_version else "the next merge"
    lines = [f"learning rates from {start} on:"]
    for name, rate in _rates_in_force(after, spec).items():
        comparison = "as before" if rate == old_rates[name] else f"was {old_rates[name]:g}"
        lines.append(f"  {name}: {rate:g}, {comparison}")
    return lines


def _rates_in_force(amendment: Amendment, spec: RunSpec) -> dict[str, float]:
    """Returns the run's learning rates under the amendment, by the names that the user sees."""
    rates = {"inner (AdamW)": amendment.inner_learning_rate or spec.inner.learning_rate}
    if spec.inner.optimizer == "muon":
        muon_rate = amendment.muon_learning_rate or spec.inner.muon_learning_rate
        rates["inner (Muon, the hidden matrices)"] = muon_rate
    rates["outer"] = amendment.outer_learning_rate or spec.outer.learning_rate
    return rates


def _describe_end(end_tokens: int, known: MembersFile) -> str:
    words = f"the run ends after {end_tokens:,} tokens" if end_tokens else "the run has no end now"
    if 0 < end_tokens <= known.tokens_merged:
        return f"{words}; {known.tokens_merged:,} are merged already, so it ends now"
    return f"{words}; members that have exited must `join` again" if known.is_finished else words


def _share_or_tokens(text: str) -> Fraction | int:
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


@dataclass(frozen=True, kw_only=True)
class FinishOptions(OwnerOptions):
    cool_down: Annotated[
        Fraction | int | None,
        Flag(
            "first let the learning rate fall, for a better model; it trains on for a share of the "
            "tokens merged so far, or for a number of tokens such as 5M",
            parse=_share_or_tokens,
            metavar="LENGTH",
            nargs="?",
            const=COOL_DOWN_SHARE,
            default_help=f"a length of {COOL_DOWN_SHARE:.0%}",
            one_of="how",
        ),
    ] = None
    skip_evaluation: Annotated[
        bool,
        Flag(
            "do not wait for the final evaluation; nor for the members' results, so that `train` "
            "exports as soon as it has checked any work that a member did alone. A run that has "
            "reached its end can still be extended",
            one_of="how",
        ),
    ] = False


def run_finish(options: FinishOptions) -> int:
    """Ends the run for good.

    The members stop training, merge their last work, and exit once all hold the same model.

    Example: p2pdiloco finish --cool-down
    """
    owned = OwnedRun.open(options)
    if options.skip_evaluation:
        _skip_evaluation(owned)
        known = owned.members()
        is_up_to_date = known.num_orders == len(owned.files.orders().orders)
        if (known.is_ending or known.is_finished) and is_up_to_date:
            return 0
    if options.cool_down:
        _cool_down(owned, options.cool_down)
    else:
        _finish(owned)
    print("each peer says when it holds the final model, and how to export it")
    return 0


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

    A Fraction is a share of the tokens merged so far. An end that counts epochs of the members' own
    data (`ends_by_roster`) is always amended, because it could still move, or be put off for an
    absent member.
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
