"""Condenses the preflight report into the few lines that `train` prints before the invite."""

from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.machines import gpus_that_join
from p2pdiloco_daemon.owner.preflight.report import DataFacts, Report, from_chats
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.training.preview import Preview, reading_rows, what_is_trained


def summary_rows(report: Report, draft: RunSpec, *, trains_here: bool = True) -> dict[str, str]:
    """Returns the summary by label: what is learnt, from which data, where, and for how long."""
    rows = {
        "model": what_is_trained(draft),
        "data": _amount_of_data(report),
        "split": report.data.files.long_chats.summary() if report.data else "",
        **_reading(report),
        "teaches": _what_text_teaches(report, draft),
        "classes": _classes(report),
        "device": _device(report),
        "memory": _what_fits(report),
        "time": _expected_time(report, trains_here),
    }
    return {label: text for label, text in rows.items() if text}


def summary_warnings(report: Report) -> list[str]:
    """Returns every warning of the report, and every note on data that was skipped."""
    readings: list[DataReport | None] = []
    if report.data:
        readings += [report.data.files, report.data.validation_files]
    if report.code:
        readings.append(report.code.files)
    on_data = [line for reading in readings if reading for line in reading.problems()]
    return [*on_data, *report.warnings]


def _amount_of_data(report: Report) -> str:
    held_out_chats = ""
    if report.data:
        amount = plural(report.data.num_examples, "image" if report.images else "example")
        amount += from_chats(report.data.num_rows, report.data.num_examples)
        num_held_out = report.data.num_held_out
        held_out_chats = from_chats(report.data.num_held_out_rows, num_held_out)
    elif report.code and report.code.contents.num_training_rows:
        amount = plural(report.code.contents.num_training_rows, "prompt")
        num_held_out = report.code.contents.num_held_out_rows
    else:
        return report.sharing
    if report.end.tokens and report.end.epoch_tokens:
        amount += f", {report.end.epochs_words()}"
    if not num_held_out:
        return f"{amount}; too few or too alike to hold any out"
    return f"{amount}; {num_held_out:,} more{held_out_chats} are held out"


def _reading(report: Report) -> dict[str, str]:
    """Returns the rows that say what the model reads and learns."""
    if report.images:
        files = report.data.files if report.data else DataReport()
        return {
            "learns": f"to tell {len(report.images.classes):,} classes of images apart",
            "left out": files.left_out_line(),
            "changed": "; ".join(files.changed),
        }
    if report.code:
        files = report.code.files or DataReport()
        unseen = ", ".join(files.columns_with("reward"))
        seen = ", ".join(files.columns_with("input"))
        return {
            "reads": f"{seen}; only the rewards get {unseen}" if unseen else "",
            "learns": f"from the rewards of {shown(report.code.name)}",
            "left out": files.left_out_line(),
        }
    return reading_rows(_preview(report.data), report.data.files) if report.data else {}


def _what_text_teaches(report: Report, draft: RunSpec) -> str:
    """Says what documents teach a pretrained model, since people expect it to answer from them."""
    data = report.data
    learns_every_token = data and not report.images and data.sample_targets == data.sample
    if not learns_every_token or draft.model.checkpoint is None:
        return ""
    return (
        "to write such text, in its style and with its words, but not to answer questions about it "
        "reliably; see docs/how-to/documents.md"
    )


def _preview(data: DataFacts) -> Preview:
    return Preview(data.sample, data.sample_prompt, data.sample_targets, data.sample_rejected)


def _classes(report: Report) -> str:
    if not (report.data and report.data.classes):
        return ""
    counts = report.data.classes.values()
    if min(counts) == max(counts):
        return f"{len(counts):,}, with {plural(max(counts), 'example')} each"
    return f"{len(counts):,}, with {min(counts):,} to {max(counts):,} examples each"


def _what_fits(report: Report) -> str:
    here = [report.length.line()] if report.length else []
    return "; ".join([*here, gpus_that_join(report.machines), *report.advice_on_4bit()])


def _device(report: Report) -> str:
    if report.step is None:
        return ""
    device = "the CPU" if report.step.device == "cpu" else report.step.device
    return f"{device}, in {report.step.precision}"


def _expected_time(report: Report, trains_here: bool) -> str:
    if report.end.own_epochs:
        return "unknown until the members have joined with their data"
    if report.end.tokens is None:
        return "until you run `p2pdiloco finish`"
    if not trains_here:
        return "unknown until the first merges, because only other machines train"
    return report.time.summary() if report.time else "unknown until the first merges"
