"""Formats sample answers and the result on the general chats for a terminal."""

from collections.abc import Sequence
from io import StringIO

from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from p2pdiloco.display import escaped
from p2pdiloco_daemon.status.whole_run import Answer, GeneralResult, Sample
from p2pdiloco_daemon.system.private_text import private

SIDE_BY_SIDE_COLUMNS = 80
"""A terminal narrower than this shows one answer below the other."""
COLUMNS_MAX = 160
"""The greatest width of the answers' table, since longer lines are hard to read."""
ANSWER_LINES_MAX = 24
"""Longer answers are cut, because an untrained model may write nothing but line breaks."""
_LAYOUT = "\n\xa0\u202f\u3000\u200c\u200d"
"""The spaces and joiners of ordinary text, which Python does not count as printable."""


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


def answer_text(answer: Answer) -> str:
    """Returns the answer as people are shown it, without control characters."""
    return _answer(answer).plain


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
