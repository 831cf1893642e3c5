"""Formats the results of a run: the members' scores on their own data, and sample answers."""

from collections.abc import Iterator, Mapping, Sequence
from io import StringIO

from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from p2pdiloco.display import escaped
from p2pdiloco.learn.member_result import MemberResult, why_hardly_learnt
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.whole_run import Answer, GeneralResult, ResultRow, Sample
from p2pdiloco_daemon.system.private_text import private

SIDE_BY_SIDE_COLUMNS = 80
"""A terminal narrower than this shows one answer below the other."""
COLUMNS_MAX = 160
"""The greatest width of the answers' table, since longer lines are hard to read."""
ANSWER_LINES_MAX = 24
"""Longer answers are cut, because an untrained model may write nothing but line breaks."""
_LAYOUT = "\n\xa0\u202f\u3000\u200c\u200d"
"""The spaces and joiners of ordinary text, which Python does not count as printable."""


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


def sample_lines(
    samples: Sequence[Sample], general: GeneralResult | None, scored_on: str, width: int
) -> list[str]:
    """Returns the answers under a heading. `scored_on` names the data that `samples` are from."""
    kinds = []
    shown = list(samples)
    if samples:
        kinds.append(f"{scored_on} prompts")
    if general:
        kinds.append("a general prompt")
        shown.append(general.sample)
    if not shown:
        return []
    heading = f"{' and '.join(kinds)}, with the likeliest answers before and after training:"
    # Even its answer to the general prompt may repeat a row that the model has learnt.
    tables = (private(_side_by_side(each, min(width, COLUMNS_MAX))) for each in shown)
    return [heading, "", *tables]


def general_lines(general: GeneralResult | None) -> list[str]:
    """Returns the line with the loss on the general chats, and any warning about it."""
    if general is None:
        return []
    return [general.words, *([f"warning: {general.warning}"] if general.warning else [])]


def answer_text(answer: Answer) -> str:
    """Returns the answer as people are shown it, without control characters."""
    return _answer(answer).plain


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


def _side_by_side(sample: Sample, width: int) -> str:
    """Formats a prompt and its answers, indented so that they cannot pass for our own output."""
    rows = _grid(Column(width=7), Column(ratio=1, overflow="fold"))
    rows.add_row("prompt:", _harmless(sample.prompt))
    by_model = {"before": sample.before, "after": sample.after}
    if sample.earlier:
        by_model = {"before": sample.before, "best": sample.earlier, "final": sample.after}
    if width >= SIDE_BY_SIDE_COLUMNS:
        answers = _grid(*(Column(ratio=1, overflow="fold") for _ in by_model))
        answers.add_row(*(f"--- {model} ---" for model in by_model))
        answers.add_row(*map(_answer, by_model.values()))
        rows.add_row("", answers)
    else:
        for model, answer in by_model.items():
            rows.add_row(f"{model}:", _answer(answer))
    text = StringIO()
    Console(file=text, width=width, color_system=None).print(rows)
    return "".join(f"{line.rstrip()}\n" for line in text.getvalue().splitlines())


def _grid(*columns: Column) -> Table:
    return Table.grid(*columns, padding=(0, 2, 0, 0), expand=True)


def _answer(answer: Answer) -> Text:
    lines = answer.text.strip().split("\n")
    text = "\n".join(lines[:ANSWER_LINES_MAX])
    is_cut = answer.is_cut or len(lines) > ANSWER_LINES_MAX
    if is_cut:
        return _harmless(f"{text} [cut]".lstrip())
    return _harmless(text or "[nothing]")


def _harmless(text: str) -> Text:
    """Escapes the characters with which data or a model could control the terminal."""
    plain = text.expandtabs(4).replace("\r\n", "\n")
    return Text("".join(char if char in _LAYOUT else escaped(char) for char in plain))
