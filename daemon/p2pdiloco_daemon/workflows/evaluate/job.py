"""Carries out one `eval`, from the opened models to the report."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import combinations
from pathlib import Path

from p2pdiloco.data.records import Conversation
from p2pdiloco.errors import UserError
from p2pdiloco.tasks import open_task
from p2pdiloco_daemon.workflows.evaluate import candidates
from p2pdiloco_daemon.workflows.evaluate.ancestry import with_ancestors
from p2pdiloco_daemon.workflows.evaluate.candidates import Candidate
from p2pdiloco_daemon.workflows.evaluate.options import EvalOptions, NamedModel, NamedRun
from p2pdiloco_daemon.workflows.evaluate.overlap import overlap_with
from p2pdiloco_daemon.workflows.evaluate.report import Outcome, Report, compare, report_on
from p2pdiloco_daemon.workflows.evaluate.rows import Rows, read_rows, tokenized
from p2pdiloco_daemon.workflows.evaluate.scoring import Job, score_all
from p2pdiloco_daemon.workflows.evaluate.wrong_rows import write_wrong_rows
from p2pdiloco_daemon.workflows.export.saved_models import run_in


def evaluate(
    options: EvalOptions, wanted: Sequence[NamedRun | NamedModel], tell: Callable[[str], None]
) -> Report:
    """Scores the `wanted` models, and writes the file of `--wrong`. Raises UserError.

    `tell` gets the lines that say how the files were read, and what was left out or cut.
    """
    with ExitStack() as stack:
        models = [_opened(each, stack) for each in wanted]
        rows = read_rows(options.data, options.set, options.max_length, models)
        if options.wrong and not rows.has_answers:
            raise UserError(
                "--wrong needs questions with answers and models with a chat template, and these "
                "rows are scored as plain text; leave it out"
            )
        named = [Job(each, tokenized(rows, each)) for each in models]
        bases = [] if options.no_base else list(_bases(named))
        reports = (rows.report, *(job.rows.report for job in named))
        for line in dict.fromkeys(line for report in reports for line in report.lines()):
            tell(line)
        jobs = [*(base for base, _ in bases), *named]
        scores = score_all(jobs, rows, options.device, wants_long_answers=bool(options.wrong))
        outcomes = [
            Outcome(job, own, overlap_with(job.model.tasks, job.rows, has_answers=rows.has_answers))
            for job, own in zip(jobs, scores, strict=True)
        ]
    of_bases = outcomes[: len(bases)]
    of_named = outcomes[len(bases) :]
    # A base is compared with the first model on it, and each named model with all earlier ones.
    pairs = [(of_named[index], base) for base, (_, index) in zip(of_bases, bases, strict=True)]
    pairs += [(later, earlier) for earlier, later in combinations(of_named, 2)]
    num_wrong = _write_misses(options.wrong, of_named, rows) if options.wrong else 0
    return Report(
        num_rows=len({index for job in named for index in job.rows.examples}),
        scored_as=rows.kind,
        models=[report_on(each, rows) for each in outcomes],
        comparisons=list(filter(None, (compare(*pair) for pair in pairs))),
        wrong_file=str(options.wrong) if num_wrong else None,
        num_wrong_rows=num_wrong,
    )


def _opened(named: NamedRun | NamedModel, stack: ExitStack) -> Candidate:
    directory = named.source.directory if isinstance(named, NamedRun) else named.run_directory
    tasks = [open_task(*stack.enter_context(run_in(each))) for each in with_ancestors(directory)]
    if isinstance(named, NamedRun):
        return candidates.of_run(named.name, tasks, named.source, named.run)
    return replace(candidates.of_model(named.name, named.source), tasks=tasks)


def _bases(named: Sequence[Job]) -> Iterator[tuple[Job, int]]:
    """Yields each base that is not named itself, with the index of the first model on it.

    A base is scored on that model's examples, so both get the same prompts.
    """
    names = {job.model.name for job in named}
    for index, job in enumerate(named):
        base = job.model.base
        if base and base.name not in names:
            names.add(base.name)
            yield Job(base, job.rows, is_base=True), index


def _write_misses(path: Path, outcomes: Sequence[Outcome], rows: Rows) -> int:
    """Writes the rows that any model has missed, if there are any, and returns their number."""
    missed = sorted({index for each in outcomes for index in each.scores.misses})
    records = {index: rows.records[index] for index in missed}
    chats = {index: each for index, each in records.items() if isinstance(each, Conversation)}
    answers = {
        each.name: [_answer_of(each, index, chat) for index, chat in chats.items()]
        for each in outcomes
    }
    if chats:
        write_wrong_rows(path, list(chats.values()), answers, rows.data)
    return len(chats)


def _answer_of(outcome: Outcome, index: int, chat: Conversation) -> str:
    """Returns the model's answer to a row, or "" if it was not asked."""
    if index in outcome.scores.misses:
        return outcome.scores.misses[index].answer
    return str(chat.messages[-1]["content"]) if outcome.scores.are_right.get(index) else ""
