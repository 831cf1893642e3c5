"""The annotations that publish a field of the status, and the formatting of such fields.

`Metric` exports a field to Prometheus. `Figure` shows it to people, on one of the page's cards.
`Private` keeps it from those who lack the page's access token. For example, the field

    shards_held: Annotated[int, Figure("Shards here", "count", "setup", "of {shards_total:count}")]

is shown on the card "setup" with the label "Shards here", the text "3" and the note "of 8".
`declared` finds the annotations, and `render` makes those rows.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, fields, is_dataclass
from functools import cache, reduce
from math import inf
from string import Formatter
from types import UnionType
from typing import Any, Literal, get_args, get_origin

from rich.filesize import decimal

from p2pdiloco.display import duration
from p2pdiloco.planning.gain import rounded_down

JsonObject = dict[str, Any]
Card = Literal[
    "headline", "setup", "plan", "rates", "rollouts", "dispatching", "experts", "machine"
]
_BRIEF_CARDS = ("setup", "plan", "rates")
"""The cards that leave out a figure while it has no value."""


@dataclass(frozen=True)
class Metric:
    """Exports a field as `p2pdiloco_NAME`.

    A name that ends in `_total` makes a counter, and any other a gauge.
    """

    name: str
    help: str
    by: Sequence[str] = ()
    """If the value is a mapping, the names of the labels that take its keys."""


@dataclass(frozen=True)
class Figure:
    """Shows a field on the page and in `p2pdiloco status`, in the order of declaration."""

    label: str
    unit: str = "count"
    """A key of `UNITS`, or a format specification such as ".3f"."""
    card: Card = "machine"
    note: str = ""
    """A text beside the value. It is a template over the fields of the same class and of the
    status, such as "{step_s:duration}"."""
    fallback: str = ""
    """The text that replaces the note while a value in the note is unknown."""
    warn_above: float | str = inf
    """The value above which the figure is shown as a warning, or the name of a field with it."""
    bad_above: float = inf
    unless: tuple[str, ...] = ()
    """The figure is hidden while the status has any of these sections."""
    optional: bool | Literal["for scripts"] = False
    """Whether the figure is left out while it has no value, because it may never get one. With "for
    scripts", that holds only where a user's script trains."""
    sample: str = ""
    """The name of a field with the number of examples behind the value, which ends the note."""
    replaced_by: str = ""
    """The name of a field of the same class, which hides this figure while it has a value."""


@dataclass(frozen=True)
class Private:
    """Marks a field that may quote the data, as rows, a model's answers and error messages do.

    Without the page's token, the field is null, or else an empty list or string. It cannot be a
    `Metric`, because metrics need no token.
    """


@cache
def private_fields(section: type) -> dict[str, object]:
    """Returns the section's own `Private` fields, each with the value that stands in for it."""
    empty_by_type: dict[object, object] = {str: "", Sequence: ()}
    empty_values = {}
    for field in fields(section):
        kind, *annotations = get_args(field.type) or [field.type]
        if Private() in annotations:
            empty_values[field.name] = empty_by_type.get(get_origin(kind) or kind)
    return empty_values


def in_unit(text: str, unit: str) -> str:
    """Replaces the word "token" by the run's `unit`, except in field names."""
    text = re.sub(r"\btoken(?=s?\b)", unit, text)
    return re.sub(r"\bToken(?=s?\b)", unit.capitalize(), text)


def unit_of(document: JsonObject) -> str:
    """Returns the unit in which the run counts its progress."""
    return str(document["run"]["unit"])


def plural(number: int, noun: str) -> str:
    """Returns a number with its noun, such as "1 member" or "1,200 members"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def speed_words(per_s: float, unit: str) -> str:
    """Returns a speed with its unit, such as "1,200 tokens/s"."""
    return f"{_count(per_s)} {unit}s/s"


def change_words(change: float) -> str:
    """Returns the change of a loss without a sign, which would read as a negative loss."""
    return f"{abs(change):.3f} {'lower' if change < 0 else 'higher'}"


def _count(value: float) -> str:
    """Rounds to a whole number, unless that would show a slow rate as zero."""
    return f"{value:.2f}" if 0 < value < 1 else f"{value:,.0f}"


UNITS: dict[str, Callable[[Any], str]] = {
    "text": str,
    "count": _count,
    "bytes": decimal,
    "percent": lambda share: "< 0.1 %" if share and share < 0.001 else f"{100 * share:.1f} %",
    "times": "{:.1f} \N{MULTIPLICATION SIGN}".format,
    "speed_up": lambda factor: f"{rounded_down(factor)} \N{MULTIPLICATION SIGN}",
    "ms": "{:.1f} ms".format,
    "duration": duration,
    "ago": lambda s: "now" if s < 1 else f"{duration(int(s))} ago",
    "change": change_words,
    "last_step": lambda curve: f"{curve[-1][0]:,}",
}


def declared[T](schema: type, kind: type[T]) -> Iterator[tuple[tuple[str, ...], T]]:
    """Yields the path and the annotation of each field of `schema` that is annotated with `kind`.

    Nested dataclasses are searched too, but lists of dataclasses are not.
    """
    return ((path, each) for path, each in _annotations(schema) if isinstance(each, kind))


@cache
def _annotations(schema: type) -> list[tuple[tuple[str, ...], object]]:
    """Returns the annotations of all fields. They are cached, as a status is built every second."""
    found: list[tuple[tuple[str, ...], object]] = []
    for field in fields(schema):
        arguments = get_args(field.type)
        found += (((field.name,), each) for each in arguments)
        section = arguments[0] if isinstance(field.type, UnionType) else field.type
        if isinstance(section, type) and is_dataclass(section):
            found += (((field.name, *path), each) for path, each in _annotations(section))
    return found


def render(schema: type, document: JsonObject) -> dict[str, list[JsonObject]]:
    """Formats the figures of a status document, and returns them by card.

    The figures of a section that is null are skipped. Once the run has its result, that replaces
    the owner's own evaluation, so that all pages show the same scores.
    """
    cards: dict[str, list[JsonObject]] = {}
    for (*parents, name), figure in declared(schema, Figure):
        section = reduce(lambda outer, key: outer.get(key) or {}, parents, document)
        if name not in section or any(map(document.get, figure.unless)):
            continue
        is_superseded = parents[-1:] == ["evaluation"] and document.get("result")
        if is_superseded or section.get(figure.replaced_by) is not None:
            continue
        if section[name] is not None or _is_shown_without_value(figure, document):
            row = _row(figure, name, document | section, unit_of(document))
            _use_words_of_task(row, document["run"])
            cards.setdefault(figure.card, []).append(row)
    return cards


def _use_words_of_task(row: JsonObject, run: JsonObject) -> None:
    """Replaces the default words for the data, the loss and the accuracy by those of the run."""
    evaluated_on = run.get("scored_on")
    if evaluated_on:
        row["label"] = row["label"].replace("Held-out", evaluated_on.capitalize())
        row["note"] = row["note"].replace("held-out", evaluated_on)
    loss_per = run.get("loss_per")
    if loss_per:
        row["note"] = row["note"].replace("nats per token", f"nats per {loss_per}")
    accuracy_name = run.get("accuracy_name")
    if accuracy_name:
        row["label"] = row["label"].replace("accuracy", accuracy_name)


def _is_shown_without_value(figure: Figure, document: JsonObject) -> bool:
    """Returns whether a figure keeps its place on its card while it has no value."""
    if figure.optional == "for scripts":
        is_script_run = document["run"]["is_script"]
        return not (is_script_run or (document.get("learner") or {}).get("is_script"))
    return not figure.optional and figure.unit != "text" and figure.card not in _BRIEF_CARDS


def _row(figure: Figure, name: str, values: JsonObject, unit: str) -> JsonObject:
    """Returns the label, text, note and tone with which the field `name` is shown."""
    level = values[name] if isinstance(values[name], int | float) else -inf
    note = _UnitFormatter().fill(in_unit(figure.note, unit), values)
    num_examples = values.get(figure.sample)
    if note and num_examples and values[name] is not None:
        note += f", on {plural(num_examples, 'example')}"
    bound = figure.warn_above
    warn_above = values[bound] if isinstance(bound, str) else bound
    tone = ""
    if level > figure.bad_above:
        tone = "bad"
    elif level > warn_above:
        tone = "warn"
    return {
        "label": in_unit(figure.label, unit),
        "text": _UnitFormatter().fill(f"{{{name}:{figure.unit}}}", values),
        "note": note or in_unit(figure.fallback, unit),
        "tone": tone,
    }


class _UnitFormatter(Formatter):
    """A formatter that accepts the keys of `UNITS` as format specifications."""

    def fill(self, template: str, values: JsonObject) -> str | None:
        """Fills in the template, or returns None if one of its values is unknown."""
        try:
            return self.vformat(template, (), {k: v for k, v in values.items() if v is not None})
        except LookupError:
            return None

    def format_field(self, value: Any, format_spec: str) -> str:
        return UNITS[format_spec](value) if format_spec in UNITS else format(value, format_spec)
