"""Formats the result of a finished run for its owner."""

from collections.abc import Sequence

from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import Scale, on_sample
from p2pdiloco_daemon.status.results import result_lines
from p2pdiloco_daemon.status.samples import general_lines, sample_lines
from p2pdiloco_daemon.status.whole_run import Evaluation, GeneralResult, ResultRow
from p2pdiloco_daemon.system.private_text import printable_message


def farewell(
    options: BootstrapPeerOptions,
    tokens: int,
    how: str,
    evaluation: Evaluation,
    width: int,
    by_member: Sequence[ResultRow] = (),
    general: GeneralResult | None = None,
) -> str:
    """Returns the final message: sample answers, the losses, and how to export the model.

    `how` says how the run has ended, and `width` is the terminal's width.
    """
    unit = options.signed.spec.traits.unit
    lines = [f"the run is finished after {tokens:,} {unit}s; {how}"]
    scale = Scale.of_run(options.signed.spec)
    lines += sample_lines(evaluation.samples, general, scale.scored_on, width)
    results = evaluation.comparison, evaluation.comparison_problem
    lines += [printable_message(each) for each in results if each]
    lines += general_lines(general)
    lines += result_lines(by_member)
    if evaluation.problem and not (evaluation.comparison or by_member):
        lines.append(f"there is no final {scale.title}: {printable_message(evaluation.problem)}")
    return "\n".join([*lines, *_models(options, evaluation)])


def _models(options: BootstrapPeerOptions, evaluation: Evaluation) -> list[str]:
    """Describes the final and the best model, with the export commands that the owner needs."""
    unit = options.signed.spec.traits.unit
    command = options.export_command
    scale = Scale.of_run(options.signed.spec)
    final_value = evaluation.reward if scale.is_reward else evaluation.loss
    best_value = evaluation.best_reward if scale.is_reward else evaluation.best_loss
    sample = on_sample(evaluation.num_examples or 0)
    score = ""
    if final_value is not None and not evaluation.problem:
        score = (
            f" ({scale.title} {final_value:.4f}{scale.and_accuracy(evaluation.accuracy)}{sample})"
        )
    lines = [] if options.exports else [f"the final model{score}: {command}"]
    if evaluation.earlier_model:
        how = "" if options.exports else f": {command}"
        lines = [f"{evaluation.earlier_model}{how}", f"the final model{score}: {command} --newest"]
    elif best_value is not None and best_value != final_value:
        best = f"{best_value:.4f}{sample}, at {evaluation.best_tokens:,} {unit}s"
        lines.append(f"the best model ({best}): {command} --best")
    if not options.exports:
        lines.append("this peer serves late members until you press Ctrl-C")
    return lines
