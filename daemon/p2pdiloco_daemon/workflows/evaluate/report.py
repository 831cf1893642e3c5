"""The result of `eval`: each model's scores, and how the models differ.

`--json` prints the `Report` as it is, and `paragraphs_of` puts it into words for a terminal.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Annotated

from pydantic import BaseModel, PlainSerializer

from p2pdiloco.data.cells import abridged
from p2pdiloco.data.records import Conversation
from p2pdiloco.display import escaped
from p2pdiloco.learn.early_stopping import NEGLIGIBLE_NATS
from p2pdiloco.learn.paired_losses import (
    Estimate,
    accuracy_gain,
    accuracy_of,
    is_clear_gain,
    loss_of,
    loss_rise,
)
from p2pdiloco.spec.task import task_traits
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.workflows.evaluate.overlap import Overlap
from p2pdiloco_daemon.workflows.evaluate.rows import Rows
from p2pdiloco_daemon.workflows.evaluate.scoring import Job, Scores

_Estimate = Annotated[Estimate, PlainSerializer(Estimate._asdict)]

CONFUSIONS_SHOWN = 5
"""The most confusions that are printed for a model. `--json` and `--wrong` have all."""
ANSWER_CHARACTERS = 50
"""The length shown of an answer, which lets two fit a wide terminal."""


class Confusion(BaseModel, frozen=True):
    expected: str
    answer: str
    count: int
    is_unknown: bool
    """Whether no row of the file has the model's answer."""


class ModelReport(BaseModel, frozen=True):
    name: str
    is_base: bool
    num_rows: int
    loss: _Estimate
    """In nats per token of the answers, or of all text in documents."""
    accuracy: _Estimate | None
    num_right: int | None
    num_trained_on: int
    """The rows that were found in the model's training data."""
    has_checked_all_training_data: bool
    accuracy_on_unseen: _Estimate | None
    """The accuracy without the rows that were trained on, if there are both kinds."""
    confusions: list[Confusion]
    """The commonest first."""


class Comparison(BaseModel, frozen=True):
    """How `model` differs from `other` on the rows that neither was trained on, or else on all."""

    model: str
    other: str
    num_rows: int
    accuracy_gain: _Estimate | None
    num_only_model_right: int | None
    num_only_other_right: int | None
    loss_rise: _Estimate | None
    """It is None if the models divide the text into other tokens."""
    better: str | None
    """The model that is clearly better: by accuracy if there is one, and otherwise by loss."""


class Report(BaseModel, frozen=True):
    num_rows: int
    scored_as: str
    """It is "chat" if only the answers count, and "text" if all tokens do."""
    models: list[ModelReport]
    comparisons: list[Comparison]
    wrong_file: str | None = None
    num_wrong_rows: int = 0


@dataclass(frozen=True, slots=True)
class Outcome:
    """All that is known of one model on the test rows."""

    job: Job
    scores: Scores
    overlap: Overlap

    @property
    def name(self) -> str:
        return self.job.model.name


def report_on(outcome: Outcome, rows: Rows) -> ModelReport:
    scores = outcome.scores
    right = list(scores.are_right.values())
    seen = outcome.overlap.rows
    unseen = [is_right for index, is_right in scores.are_right.items() if index not in seen]
    return ModelReport(
        name=outcome.name,
        is_base=outcome.job.is_base,
        num_rows=len(scores.losses),
        loss=loss_of(list(chain.from_iterable(scores.losses.values()))),
        accuracy=accuracy_of(right) if right else None,
        num_right=sum(right) if right else None,
        num_trained_on=len(seen),
        has_checked_all_training_data=outcome.overlap.is_complete,
        accuracy_on_unseen=accuracy_of(unseen) if seen and unseen else None,
        confusions=_confusions(scores, rows) if right else [],
    )


def compare(model: Outcome, other: Outcome) -> Comparison | None:
    """Compares two models row by row. Returns None if no row was scored with both."""
    common = model.scores.losses.keys() & other.scores.losses.keys()
    unseen = common - model.overlap.rows - other.overlap.rows
    indexes = sorted(unseen or common)
    if not indexes:
        return None
    rise = _loss_rise(model, other, indexes)
    gain = num_gained = num_lost = None
    lead = 0.0  # It is positive if `model` is clearly better, and negative if `other` is.
    if model.scores.are_right:
        pairs = Counter((model.scores.are_right[i], other.scores.are_right[i]) for i in indexes)
        num_gained = pairs[True, False]
        num_lost = pairs[False, True]
        gain = accuracy_gain(num_gained, num_lost, len(indexes))
        lead = gain.value if is_clear_gain(num_gained, num_lost) else 0.0
    elif rise and _is_clear_rise(rise):
        lead = -rise.value
    winner = model if lead > 0 else other
    return Comparison(
        model=model.name,
        other=other.name,
        num_rows=len(indexes),
        accuracy_gain=gain,
        num_only_model_right=num_gained,
        num_only_other_right=num_lost,
        loss_rise=rise,
        better=winner.name if lead else None,
    )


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


def _is_clear_rise(rise: Estimate) -> bool:
    """Returns whether two losses differ beyond luck, and by enough to matter."""
    return rise.excludes_zero and abs(rise.value) > NEGLIGIBLE_NATS


def _loss_rise(model: Outcome, other: Outcome, indexes: Sequence[int]) -> Estimate | None:
    later, earlier = (
        [loss for index in indexes for loss in each.scores.losses[index]] for each in (model, other)
    )
    return loss_rise(later, earlier)


def _confusions(scores: Scores, rows: Rows) -> list[Confusion]:
    chats = (each for each in rows.records if isinstance(each, Conversation))
    answers = (each for chat in chats for each in chat.messages if each["role"] == "assistant")
    known = {str(each["content"]).strip() for each in answers}
    known.update(miss.expected for miss in scores.misses.values())
    return [
        Confusion(
            expected=miss.expected,
            answer=miss.answer,
            count=count,
            is_unknown=miss.answer not in known,
        )
        for miss, count in Counter(scores.misses.values()).most_common()
    ]


def _table(report: Report) -> Iterator[str]:
    has_accuracy = any(each.accuracy for each in report.models)
    cells = [["model", "loss", *(["exact match", "right"] if has_accuracy else [])]]
    for each in report.models:
        name = f"{each.name} (base)" if each.is_base else each.name
        row = [name, _with_interval(each.loss, ".3f")]
        if each.accuracy:
            row += [_percent(each.accuracy), f"{each.num_right:,} of {each.num_rows:,}"]
        cells.append(row)
    as_text = "" if task_traits(report.scored_as).marks_answers else " of plain text"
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
        verdict = clearly if _is_clear_rise(rise) else ""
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
