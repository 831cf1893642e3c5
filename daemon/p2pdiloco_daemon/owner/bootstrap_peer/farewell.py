"""Formats the result of a finished run for its owner."""

from collections.abc import Sequence
from io import StringIO

from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from p2pdiloco.display import escaped, printable
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import Scale, on_sample
from p2pdiloco_daemon.status.results import result_lines
from p2pdiloco_daemon.status.whole_run import Answer, Evaluation, ResultRow, Sample

SIDE_BY_SIDE_COLUMNS = 80
"""A terminal narrower than this shows one answer below the other."""
COLUMNS_MAX = 160
"""The greatest width of the answers' table, since longer lines are hard to read."""
ANSWER_LINES_MAX = 24
"""Longer answers are cut, because an untrained model may write nothing but line breaks."""
_LAYOUT = "\n\xa0\u202f\u3000\u200c\u200d"
"""The spaces and joiners of ordinary text, which Python does not count as printable."""


def farewell(
    options: BootstrapPeerOptions,
    tokens: int,
    how: str,
    scores: Evaluation,
    width: int,
    by_member: Sequence[ResultRow] = (),
) -> str:
    """Returns the final message: sample answers, the losses, and how to export the model.

    `how` says how the run has ended, and `width` is the terminal's width.
    """
    unit = options.signed.spec.traits.unit
    lines = [f"the run is finished after {tokens:,} {unit}s; {how}"]
    if scores.samples:
        kind = Scale.of_run(options.signed.spec).scored_on
        lines += [f"{kind} prompts, with the likeliest answers before and after training:", ""]
        lines += [_side_by_side(each, min(width, COLUMNS_MAX)) for each in scores.samples]
    results = scores.comparison, scores.comparison_problem
    lines += [printable(each) for each in results if each]
    lines += result_lines(by_member)
    if scores.problem and not (scores.comparison or by_member):
        name = Scale.of_run(options.signed.spec).title
        lines.append(f"there is no final {name}: {printable(scores.problem)}")
    return "\n".join([*lines, *_models(options, scores)])


def _side_by_side(sample: Sample, width: int) -> str:
    """Formats a prompt and both answers, indented so that they cannot pass for our own output."""
    rows = _grid(Column(width=7), Column(ratio=1, overflow="fold"))
    rows.add_row("prompt:", _harmless(sample.prompt))
    before = _answer(sample.before)
    after = _answer(sample.after)
    if width >= SIDE_BY_SIDE_COLUMNS:
        answers = _grid(*(Column(ratio=1, overflow="fold") for _ in range(2)))
        answers.add_row("--- before ---", "--- after ---")
        answers.add_row(before, after)
        rows.add_row("", answers)
    else:
        rows.add_row("before:", before)
        rows.add_row("after:", after)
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


def _models(options: BootstrapPeerOptions, scores: Evaluation) -> list[str]:
    """Describes the final and the best model, with the export commands that the owner needs."""
    unit = options.signed.spec.traits.unit
    command = options.export_command
    scale = Scale.of_run(options.signed.spec)
    final_value = scores.reward if scale.is_reward else scores.loss
    best_value = scores.best_reward if scale.is_reward else scores.best_loss
    sample = on_sample(scores.num_examples or 0)
    score = ""
    if final_value is not None and not scores.problem:
        score = f" ({scale.title} {final_value:.4f}{scale.and_accuracy(scores.accuracy)}{sample})"
    lines = [] if options.exports else [f"the final model{score}: {command}"]
    if scores.earlier_model:
        how = "" if options.exports else f": {command}"
        lines = [f"{scores.earlier_model}{how}", f"the final model{score}: {command} --newest"]
    elif best_value is not None and best_value != final_value:
        best = f"{best_value:.4f}{sample}, at {scores.best_tokens:,} {unit}s"
        lines.append(f"the best model ({best}): {command} --best")
    if not options.exports:
        lines.append("this peer serves late members until you press Ctrl-C")
    return lines
