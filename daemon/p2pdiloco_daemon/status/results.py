"""The table of members' results on their own data, for the terminal and the page."""

from collections.abc import Iterator, Mapping, Sequence

from p2pdiloco.learn.member_result import MemberResult, why_hardly_learnt
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.whole_run import ResultRow


def result_rows(results: Mapping[str, MemberResult | str], accuracy_name: str) -> list[ResultRow]:
    """Returns a row for each member, given its result or the reason why it has none."""
    known = [each for each in results.values() if isinstance(each, MemberResult)]
    return [
        ResultRow(member=member, words=result, note=result)
        if isinstance(result, str)
        else _row(member, result, known, accuracy_name)
        for member, result in results.items()
    ]


def result_lines(rows: Sequence[ResultRow]) -> list[str]:
    """Returns the table for a terminal, followed by its warnings."""
    if not rows:
        return []
    width = max(len(row.member) for row in rows)
    return [
        "results on own data, before training -> final model:",
        *(f"  {row.member:<{width}}  {row.words}" for row in rows),
        *(f"warning: {row.warning}" for row in rows if row.warning),
    ]


def _row(
    member: str, result: MemberResult, others: Sequence[MemberResult], accuracy_name: str
) -> ResultRow:
    loss_before = result.before.loss if result.before else None
    accuracy_before = result.before.accuracy if result.before else None
    after = result.after
    kind = "held-out" if result.is_held_out else "training-set"
    parts = [f"{kind} loss {_change(loss_before, after.loss, '.3f')}"]
    if after.accuracy is not None:
        parts.append(f"{accuracy_name} {_change(accuracy_before, after.accuracy, '.0%')}")
    if result.num_examples:
        parts.append(plural(result.num_examples, "example"))
    words = ", ".join(parts)
    note = _caveats(result)
    return ResultRow(
        member=member,
        words=f"{words} ({note})" if note else words,
        loss_before=loss_before,
        loss=after.loss,
        accuracy_before=accuracy_before,
        accuracy=after.accuracy,
        num_examples=result.num_examples or None,
        note=note,
        warning="; ".join(_warnings(member, result, others)) or None,
    )


def _warnings(member: str, result: MemberResult, others: Sequence[MemberResult]) -> Iterator[str]:
    sign = why_hardly_learnt(result, others)
    if sign:
        yield f"the data of {member} was hardly learnt: {sign}"
    rise = result.rise
    if rise:
        sample = f" on {plural(rise.num_examples, 'example')}" if rise.num_examples else ""
        yield (
            f"the model may have overfit the data of {member}: its held-out loss{sample} was "
            f"{rise.lowest:.3f} at {rise.run_share:.0%} of the run, and is {rise.final:.3f} at the "
            "end. More rows help, or a new run with fewer --epochs"
        )


def _change(before: float | None, after: float, form: str) -> str:
    start = "?" if before is None else format(before, form)
    return f"{start} -> {after:{form}}"


def _caveats(result: MemberResult) -> str:
    caveats = []
    if not result.is_held_out:
        caveats.append("too little data to hold any out, so these examples were trained on")
    elif result.num_examples and not result.can_judge:
        caveats.append("too few examples to judge by")
    if result.before is None:
        caveats.append("the base was not evaluated")
    elif not result.is_from_base:
        caveats.append("the first score is from when this data joined the run")
    return "; ".join(caveats)
