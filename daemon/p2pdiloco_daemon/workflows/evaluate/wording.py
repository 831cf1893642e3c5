"""Puts the report of `eval` into words for a terminal."""

from collections.abc import Iterator, Sequence

from p2pdiloco.data.cells import abridged
from p2pdiloco.display import escaped
from p2pdiloco.learn.intervals import Estimate
from p2pdiloco.spec.traits import TRAITS
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.workflows.evaluate.report import (
    Comparison,
    ModelReport,
    Report,
    is_clear_rise,
)

CONFUSIONS_SHOWN = 5
"""The most confusions that are printed for a model. `--json` and `--wrong` have all."""
ANSWER_CHARACTERS = 50
"""The length shown of an answer, which lets two fit a wide terminal."""


def paragraphs_of(report: Report) -> list[str]:
    named = [each for each in report.models if not each.is_base]
    paragraphs = [
        _table(report),
        [line for each in named for line in _training_lines(each)],
        *(_comparison_lines(each, report.num_rows) for each in report.comparisons),
        *(_confusion_lines(each) for each in named if each.confusions),
    ]
    texts = ("\n".join(map(escaped, lines)) for lines in paragraphs)
    return list(filter(None, texts))


def _table(report: Report) -> Iterator[str]:
    has_accuracy = any(each.accuracy for each in report.models)
    cells = [["model", "loss", *(["exact match", "right"] if has_accuracy else [])]]
    for each in report.models:
        name = f"{each.name} (base)" if each.is_base else each.name
        row = [name, _with_interval(each.loss, ".3f")]
        if each.accuracy:
            row += [_percent(each.accuracy), f"{each.num_right:,} of {each.num_rows:,}"]
        cells.append(row)
    as_text = "" if TRAITS[report.scored_as].marks_answers else " of plain text"
    yield f"Scores on {plural(report.num_rows, 'row')}{as_text}, with 95 % confidence intervals:"
    yield from _aligned(cells)


def _training_lines(model: ModelReport) -> Iterator[str]:
    if model.num_trained_on:
        others = ""
        if model.accuracy_on_unseen:
            others = f" On the others, its exact match is {_percent(model.accuracy_on_unseen)}."
        yield (
            f"Warning: {model.name} was trained on {model.num_trained_on:,} of the rows, so it "
            f"scores better here than on new ones.{others}"
        )
    elif not model.has_checked_all_training_data:
        yield (
            f"Not all training data of {model.name} could be searched, so some of these rows may "
            "have been trained on."
        )


def _comparison_lines(found: Comparison, num_rows: int) -> Iterator[str]:
    where = ""
    if found.num_rows < num_rows:
        where = f", on {plural(found.num_rows, 'row')} that neither was trained on"
    gain = found.accuracy_gain
    rise = found.loss_rise
    if found.better:
        worse = found.other if found.better == found.model else found.model
        yield f"{found.better} is clearly better than {worse}{where}."
    elif gain or rise:
        measure = "exact match" if gain else "loss"
        yield f"{found.model} and {found.other} do not differ clearly in {measure}{where}."
    else:
        yield f"{found.model} and {found.other} cannot be compared."
    minus = f"{found.model} minus {found.other}"
    if gain:
        points = _with_interval(Estimate(*(100 * each for each in gain)), "+.1f", " points")
        gained = plural(found.num_only_model_right or 0, "row")
        lost = found.num_only_other_right
        yield f"  exact match, {minus}: {points}; {gained} gained, {lost:,} lost"
    if rise is None:
        yield "  Their losses are of different tokens."
    else:
        clearly = f", which is clearly {'higher' if rise.value > 0 else 'lower'}"
        verdict = clearly if is_clear_rise(rise) else ""
        yield f"  loss, {minus}: {_with_interval(rise, '+.3f')}{verdict}"


def _confusion_lines(model: ModelReport) -> Iterator[str]:
    cells = [["rows", "expected", "answered"]]
    for each in model.confusions[:CONFUSIONS_SHOWN]:
        remark = " (no row has this answer)" if each.is_unknown else ""
        cells.append([f"{each.count:,}", _shown(each.expected), _shown(each.answer) + remark])
    yield f"The commonest confusions of {model.name}:"
    yield from _aligned(cells)
    others = model.confusions[CONFUSIONS_SHOWN:]
    if others:
        num_unknown = sum(each.count for each in others if each.is_unknown)
        unknown = f", {num_unknown:,} of them with an answer that no row has" if num_unknown else ""
        yield f"  and {plural(sum(each.count for each in others), 'more row')}{unknown}"


def _shown(answer: str) -> str:
    return abridged(escaped(answer), ANSWER_CHARACTERS) or "(nothing)"


def _percent(share: Estimate) -> str:
    return _with_interval(Estimate(*(100 * each for each in share)), ".1f", " %")


def _with_interval(estimate: Estimate, form: str, unit: str = "") -> str:
    return f"{estimate.value:{form}}{unit} ({estimate.low:{form}} to {estimate.high:{form}})"


def _aligned(cells: Sequence[Sequence[str]]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for row in cells:
        yield "  " + "  ".join(map(str.ljust, row, widths, strict=True)).rstrip()
