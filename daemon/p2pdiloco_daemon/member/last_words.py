"""Formats what a member is told at the end of a run: the scores, and how to get the model."""

import shlex
import shutil

from p2pdiloco.display import printable
from p2pdiloco.export.gguf_types import why_no_gguf
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.status.progress_line import losses_of
from p2pdiloco_daemon.status.results import general_lines, result_lines, sample_lines
from p2pdiloco_daemon.status.view import Status
from p2pdiloco_daemon.status.whole_run import OllamaStep
from p2pdiloco_daemon.storage.exports import ollama_command
from p2pdiloco_daemon.training.run_result import NO_RESULT


def last_words(ending: str, status: Status, options: JoinOptions, is_final: bool) -> str:
    """Returns `ending`, which says how the run has ended, with the scores and the next step."""
    result = status.result
    scores = [result.comparison, result.earlier_model] if result else []
    # This node's own losses are of other examples, and would only confuse beside the run's.
    losses = [] if any(scores) else [f"this node ends with {each}" for each in losses_of(status)]
    lines = [*losses, ending]
    lines += sample_lines((), status.general, "", shutil.get_terminal_size().columns)
    lines += map(printable, [*filter(None, scores), *general_lines(status.general)])
    lines += result_lines(status.results)
    if is_final and not (result or options.attach):
        lines.append(NO_RESULT)
    if is_final and status.ollama and not status.ollama.is_automatic:
        lines.append(f"to get it into Ollama: {status.ollama.command}")
    return "\n".join(lines)


def ollama_step(run: SignedSpec, options: JoinOptions) -> OllamaStep | None:
    """Returns what the terminal and the page say about Ollama once the run is finished."""
    if options.ollama:
        name = options.name_in_ollama(run.spec.name, run.run_id)
        return OllamaStep(command=shlex.join(["ollama", "run", name]), is_automatic=True)
    if why_no_gguf(run.spec):
        return None
    command = ollama_command(options.directory, run.run_id, run.spec.name)
    return OllamaStep(command=shlex.join(command), is_automatic=False)
