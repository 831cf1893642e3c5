"""`p2pdiloco amend`: changes a started run's learning rates or end."""

import argparse
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.signed.orders import Amendment
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.cli.peers.owner import OwnedRun, add_run_options
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import read_deadline_file
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile
from p2pdiloco_daemon.system.number_arguments import positive_number_of, token_count

LEAD_VERSIONS = 2
"""How many versions ahead of the newest merge new learning rates take effect.

This gives every member time to receive the order before the first merge that uses them.
"""


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "amend",
        description="Changes a run that has started, for all members. New learning rates apply "
        "from one version of the model on, and a new end at once. What is not named stays as it "
        "is. Do not edit the run's file.",
    )
    for flag, most, key in (
        ("--inner-lr", 1, "inner.learning_rate: AdamW's peak"),
        ("--muon-lr", 1, "inner.muon_learning_rate: Muon's peak"),
        ("--outer-lr", 10, "outer.learning_rate"),
    ):
        parser.add_argument(flag, type=_rate(most), metavar="RATE", help=key)
    end = parser.add_mutually_exclusive_group()
    end.add_argument(
        "--end-tokens", type=token_count, metavar="N", help="end after so many, such as 50M"
    )
    end.add_argument(
        "--epochs",
        type=positive_number_of("epochs"),
        metavar="N",
        help="end after so many passes over the data",
    )
    end.add_argument("--no-end", action="store_true", help="train until `p2pdiloco finish`")
    add_run_options(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    owned = OwnedRun.open(arguments.dir, arguments.wanted_run, arguments.key)
    rates = _rates(arguments, owned.spec)
    end_tokens = _end_tokens(arguments, owned)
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


def _rate(most: float) -> Callable[[str], float]:
    """Returns an argparse type for a learning rate above 0 and up to `most`."""

    def rate(text: str) -> float:
        with suppress(ValueError):
            if 0 < float(text) <= most:
                return float(text)
        raise argparse.ArgumentTypeError(
            f"expected a rate above 0 and up to {most}, such as 3e-4, got {text!r}"
        )

    return rate


def _rates(arguments: argparse.Namespace, spec: RunSpec) -> dict[str, float]:
    """Returns the given learning rates by their fields in `Amendment`.

    Raises UserError for a rate that this run does not use.
    """
    if spec.model.module and (arguments.inner_lr or arguments.muon_lr):
        raise UserError(f"in the run {spec.name} each member's script sets its own learning rate")
    if arguments.muon_lr and spec.inner.optimizer != "muon":
        raise UserError(f"the run {spec.name} does not use Muon; its rate is --inner-lr")
    given = {
        "inner_learning_rate": arguments.inner_lr,
        "muon_learning_rate": arguments.muon_lr,
        "outer_learning_rate": arguments.outer_lr,
    }
    return {name: rate for name, rate in given.items() if rate}


def _end_tokens(arguments: argparse.Namespace, owned: OwnedRun) -> int | None:
    """Returns the new end in tokens, 0 for `--no-end`, or None if the end is not to change."""
    if arguments.epochs is None:
        return 0 if arguments.no_end else arguments.end_tokens
    spec = owned.spec
    assert spec.genesis
    epoch_tokens = owned.files.orders().roster.epoch_tokens or spec.genesis.epoch_tokens
    if not epoch_tokens:
        raise UserError(
            f"the run {spec.name} has no epochs, because the size of its data is not known; "
            "use --end-tokens"
        )
    return math.ceil(float(arguments.epochs) * epoch_tokens)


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
