"""The result of a finished run, as the first peer tells it to its owner."""

from p2pdiloco_daemon.first_peer.context import FirstPeerOptions
from p2pdiloco_daemon.status.whole_run import Evaluation


def farewell(options: FirstPeerOptions, tokens: int, how: str, scores: Evaluation) -> str:
    unit = options.signed.spec.traits.unit
    lines = [f"the run is finished after {tokens:,} {unit}s; {how}"]
    return "\n".join([*lines, *_models(options, scores)])


def _models(options: FirstPeerOptions, scores: Evaluation) -> list[str]:
    """Names the final and the best model, and how to get them unless the command exports."""
    unit, command = options.signed.spec.traits.unit, options.export_command
    accuracy = "" if scores.accuracy is None else f", accuracy {scores.accuracy:.1%}"
    is_scored = scores.loss is not None and not scores.problem
    loss = f" (held-out loss {scores.loss:.4f}{accuracy})" if is_scored else ""
    lines = [] if options.exports else [f"the final model{loss}: {command}"]
    if scores.best_loss is not None and scores.best_loss != scores.loss:
        best = f"{scores.best_loss:.4f}, at {scores.best_tokens:,} {unit}s"
        lines.append(f"the best model ({best}): {command} --best")
    if not options.exports:
        lines.append("this peer serves late members until you press Ctrl-C")
    return lines
