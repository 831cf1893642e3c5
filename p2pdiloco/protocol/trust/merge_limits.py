"""The limits on the steps, tokens and norm of a merge in a robust run.

Every node can check them from the merge records alone, without any tensor. They therefore also bind
a synchronizer that merges only its own contribution.

- Each contributor signs, or *attests*, its steps, its tokens and its payload's digest.
- Steps count only up to a limit, for one contributor and for all together. The tokens beyond that
  are *discounted*: they are merged, but do not advance the run. H is the spec's steps per period.
- A merge is clipped to a norm limit, which follows from its parent's norm and limit.
"""

from collections.abc import Sequence
from statistics import median_low

from p2pdiloco.errors import PeerError
from p2pdiloco.planning.gain import MERGES_MIN
from p2pdiloco.planning.link_budget import DENSE
from p2pdiloco.planning.scaling import BATCH_FACTOR_MAX, STEPS_PER_PERIOD
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.signed.lineage import (
    GROUP_MAX,
    Attestation,
    Contributor,
    Record,
    Signer,
    describe,
)

STEPS_RATIO_MAX = 64
"""A contributor's steps count up to this multiple of the others' median, or of the spec's H."""
PLANNED_STEPS_MAX = 2 * STEPS_PER_PERIOD * BATCH_FACTOR_MAX
"""The most steps in a planned period, which is about 40 s at 10 ms for each of the spec's batches.

A node's own plan cannot serve as the limit, because plans differ between nodes and depend on the
step times that members claim.
"""
STEPS_GROWTH = 1.5
"""The factor by which a merge's steps may exceed its parent's, beyond `STEPS_RATIO_MAX` times H.

Without this limit, two members could vouch for each other's claims.
"""
NORM_HEADROOM = 4.0
"""The limit on a merge's norm moves towards this multiple of its parent's norm."""
NORM_HEADROOM_FIRST = 64.0
"""Replaces `NORM_HEADROOM` after the first merge, which may hold just one step of the warm-up."""
NORM_HEADROOM_DENSE = 8.0
"""A dense last merge holds all that sparse merges left out, and gets this multiple of the limit."""
NORM_FALL = 0.8
NORM_RISE = 2.0
"""From one merge to the next, the limit changes by a factor between these."""
NORM_LIMIT_MIN = 1e-3
NORM_LIMIT_MAX = 1e30


def subject_of(record: Record) -> str:
    """Returns the text that the record's contributors have signed along with their own counts."""
    return str(record.subject) if record.credentials else record.parent


def attest(
    signer: Signer, run_id: str, subject: str, part: Contributor, digest: str, num_bytes: int
) -> Attestation:
    """Signs our counters and payload for the round that `subject` names; see `subject_of`."""
    signature = signer.sign(_bytes_to_sign(run_id, subject, part, digest, num_bytes))
    return Attestation(digest, num_bytes, signature)


def is_attested(signer: Signer, run_id: str, subject: str, part: Contributor) -> bool:
    """Returns whether the contributor has signed its counts for the round that `subject` names."""
    if part.attestation is None:
        return False
    digest, num_bytes, signature = part.attestation
    signed = _bytes_to_sign(run_id, subject, part, digest, num_bytes)
    return signer.verify(part.peer, signed, signature)


def has_possible_tokens(part: Contributor, config: NodeConfig) -> bool:
    """Returns whether the steps can hold the tokens. One extra step allows for rounding."""
    return part.tokens <= (part.steps + 1) * config.step_tokens_max


def counted_steps(parts: Sequence[Contributor], config: NodeConfig, grouped: bool) -> list[int]:
    """Returns how many of each contributor's steps count.

    `grouped` means that the contributors are aggregators, whose counts are the sums of their
    groups.
    """
    most = member_steps_limit(parts, config, grouped)
    return [min(part.steps, most) for part in parts]


def member_steps_limit(parts: Sequence[Contributor], config: NodeConfig, grouped: bool) -> int:
    """Returns the most steps that count for any single contributor."""
    steps = [part.steps for part in parts]
    members = {part.member for part in parts}
    steps_per_member = [median_low(p.steps for p in parts if p.member == each) for each in members]
    # The highest claim is left out, so that it cannot raise its own limit.
    others = sorted(steps_per_member if len(steps_per_member) > 1 else steps)[:-1]
    usual = max(_steps_floor(parts, config, grouped), median_low(others or [0]))
    return max(STEPS_RATIO_MAX * usual, _planned_steps(1, config))


def steps_limit(parent: Record | None, parts: Sequence[Contributor], config: NodeConfig) -> int:
    """Returns the most steps that count for all contributors together.

    Only one contributor may be far beyond H, because a synchronizer can invent the others.
    """
    grown = int(STEPS_GROWTH * parent.tokens) // config.step_tokens_max if parent else 0
    usual = (len(parts) - 1 + STEPS_RATIO_MAX) * config.times.inner_steps
    return max(usual, _planned_steps(len(parts), config), grown)


def discount_min(parts: Sequence[Contributor], config: NodeConfig, grouped: bool) -> int:
    """Returns how many of the claimed tokens may not count towards the run's total."""
    counted = zip(parts, counted_steps(parts, config, grouped), strict=True)
    return sum(max(0, p.tokens - (steps + 1) * config.step_tokens_max) for p, steps in counted)


def next_norm_limit(norm: float, limit: float) -> float:
    """Returns the limit that follows a merge of this norm and limit; 0 is no limit."""
    if limit:
        wanted = min(max(NORM_HEADROOM * norm, NORM_FALL * limit), NORM_RISE * limit)
    else:
        wanted = NORM_HEADROOM_FIRST * norm
    return min(max(wanted, NORM_LIMIT_MIN), NORM_LIMIT_MAX) if wanted else 0.0


def norm_limit_after(
    parent: Record | None,
    density: float | None = None,
    is_final: bool = True,
    config: NodeConfig | None = None,
) -> float:
    """Returns the norm limit of the merge that follows `parent`.

    A dense last merge gets extra headroom, which it does not pass on to a merge after it.
    """
    if parent is None:
        return 0.0
    had_room = parent.density == DENSE and parent.is_final
    before = parent.norm_limit / (NORM_HEADROOM_DENSE if had_room else 1.0)
    # An RL step may have no gradient at all, which must not lower the limit.
    was_empty_rl_step = config and config.rolls_out and not parent.norm
    limit = before if was_empty_rl_step else next_norm_limit(parent.norm, before)
    has_room = density == DENSE and is_final
    return min(NORM_HEADROOM_DENSE * limit, NORM_LIMIT_MAX) if has_room else limit


def validation_error(record: Record, config: NodeConfig, signer: Signer | None) -> str | None:
    """Returns why the record is invalid regardless of its parent, or None if it is valid.

    The contributors' signatures are checked only if there is a `signer`.
    """
    parts = record.contributors
    if len({part.peer for part in record.signers}) < len(record.signers):
        return "it lists a contributor twice"
    if not config.has_member_rates and any(part.rate != 1 for part in parts):
        return "it gives its contributors rates of their own in a run that has none"
    if record.tokens < 1 or record.discounted < discount_min(parts, config, bool(record.groups)):
        return "it counts more tokens than its contributors can have"
    if record.norm > record.norm_limit > 0:
        return "it is larger than its limit"
    signed = subject_of(record)
    if signer and not all(is_attested(signer, config.run_id, signed, p) for p in parts):
        return "it lists counters that their contributor has not signed"
    return None


def check_successor(parent: Record | None, record: Record, config: NodeConfig) -> None:
    """Raises PeerError unless the record keeps the limits that follow from its parent."""
    may_be_dense = config.adaptive if config.rolls_out else config.autoscales and record.is_final
    if record.density == DENSE and not may_be_dense:
        raise PeerError(f"{describe(record)} is dense, and no last merge")
    if record.norm_limit != norm_limit_after(parent, record.density, record.is_final, config):
        raise PeerError(f"the norm limit of {describe(record)} does not follow from its parent")
    steps = counted_steps(record.contributors, config, bool(record.groups))
    limit = steps_limit(parent, record.contributors, config)
    if record.tokens > limit * config.step_tokens_max:
        raise PeerError(f"{describe(record)} counts far more tokens than its parent")
    if not 0 <= record.progress - (parent.progress if parent else 0) <= min(max(steps), limit):
        raise PeerError(f"the progress of {describe(record)} does not follow from its steps")


def _steps_floor(parts: Sequence[Contributor], config: NodeConfig, grouped: bool) -> int:
    """Returns the steps that a contributor is expected to have: H, or H for a whole group."""
    return config.times.inner_steps * (GROUP_MAX if grouped and len(parts) > 2 else 1)


def _planned_steps(num_parts: int, config: NodeConfig) -> int:
    """Returns the steps that always count in a planned period, however slow the others are.

    They are at most a small share of the run, so that no false claim can end it at once.
    """
    if not config.adaptive:
        return 0
    steps = num_parts * PLANNED_STEPS_MAX
    end = config.end_tokens
    return min(steps, end // (MERGES_MIN * config.step_tokens_max)) if end else steps


def _bytes_to_sign(
    run_id: str, subject: str, part: Contributor, digest: str, num_bytes: int
) -> bytes:
    fields = (run_id, subject, part.steps, part.tokens, digest, num_bytes)
    return "/".join(["p2pdiloco contribution", *map(str, fields)]).encode()
