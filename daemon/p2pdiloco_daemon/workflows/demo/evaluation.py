"""Exports and evaluates the model of a demo's nodes, in a child process because that loads torch.

The first node's model is exported, evaluated, and compared with the initial weights: by held-out
loss, accuracy or reward, according to the task. The child also reads every node's state from disk,
so that the demo can check that the nodes agree and that no tokens are unaccounted for.

`orders` and `reading` are the demo's RL tasks for pretrained models. The former is about a shop's
orders.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from types import NoneType
from typing import TYPE_CHECKING, TypedDict

import numpy as np
from pydantic import BaseModel

from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector, norm
from p2pdiloco.protocol.signed.lineage import unpack_record
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.system.processes.call import ChildFailed, ChildFunction, call_in_child, serve
from p2pdiloco_daemon.workflows.demo import orders, reading
from p2pdiloco_daemon.workflows.demo.directory import SAMPLE_IMAGE, replacing_checkpoint
from p2pdiloco_daemon.workflows.demo.word_problems import SAMPLE_QUESTION

if TYPE_CHECKING:
    from torch.nn import Module

    from p2pdiloco.tasks.base import Task

_PROMPT = "In the beginning "
_SAMPLE_TOKENS = 300
_ANSWER_TOKENS = 100
_TASKS = 128
"""The number of tasks on which an RL run is evaluated."""
_PRETRAINED_TASKS = 64
"""The number of tasks for a pretrained model, which is slower."""
_RANDOM_DIGITS_REWARD = 0.369
"""The mean reward of random guesses in the environment `guess`, with four turns."""


class Request(BaseModel, frozen=True):
    """The input of the child process."""

    bootstrap: Path
    nodes: dict[str, Path]
    """The directories of the nodes to compare, by name. The first node's model is exported."""
    checkpoint: Path
    """The folder to export to. An earlier checkpoint there is replaced."""


class Findings(BaseModel, frozen=True):
    """The output of the child process."""

    loss_before: float | None = None
    """The held-out loss of the initial weights, in nats per byte or per image. None in RL."""
    loss_after: float | None = None
    """The same loss for the trained model."""
    reward_before: float | None = None
    """The mean reward of the initial weights on unseen prompts. None except in RL."""
    reward_after: float | None = None
    """The same reward for the trained model."""
    reward_by_chance: float | None = None
    """The reward of answers that ignore the prompt, if the demo knows it."""
    reward_without_tools: float | None = None
    """The reward of the best policy that calls no tool. None unless the task is `agent`."""
    accuracy_before: float | None = None
    """The held-out accuracy of the initial weights. None unless the task is `vision`."""
    accuracy_after: float | None = None
    """The same accuracy for the trained model."""
    accuracy_by_chance: float | None = None
    """The accuracy of always choosing the largest class."""
    sample: str
    """Generated text, a whole trajectory in an RL run, or the classes of a held-out image."""
    checkpoint: str
    state_digests: dict[str, list[str]]
    """Each node's fragment digests, recomputed from anchor and momentum."""
    disagreement: float
    """The mean pairwise distance of the nodes' anchors, relative to their norm; 0 for replicas."""
    tokens_in_records: int
    """The merged tokens in the first node's records, to which all ledgers must add up."""


EVALUATE = ChildFunction("p2pdiloco_daemon.workflows.demo.evaluation", Request, NoneType, Findings)
"""The child's module, and the types of its request, its progress reports and its result."""


async def evaluate(request: Request) -> Findings:
    """Exports and evaluates the model in a child, which is killed when this is cancelled."""
    try:
        return await call_in_child(EVALUATE, request)
    except ChildFailed as error:
        raise RuntimeError(f"the evaluation failed:\n{error.stderr_tail or error}") from error


def _evaluate_here(request: Request) -> Findings:
    """Does the work of `evaluate`, in the child process."""
    from p2pdiloco.tasks import open_task
    from p2pdiloco_daemon.workflows.export.checkpoint import newest_states

    signed = read_signed_spec(request.bootstrap)
    assert signed, "the bootstrap peer has run"
    spec = signed.spec
    fragments = fragments_of(signed.spec)
    states = {
        name: newest_states(spec, fragments, directory) for name, directory in request.nodes.items()
    }
    newest = next(iter(states.values()))
    task = open_task(spec, RunFiles.in_directory(request.bootstrap))
    initial_anchors = genesis_anchors(request.bootstrap, spec)
    final_anchors = [state.anchor for state in newest]
    with replacing_checkpoint(request.checkpoint) as folder:
        task.export(final_anchors, folder)
    # This is a generator, so that the second model is loaded only when it is needed.
    models = (_model_with(task, anchors) for anchors in (initial_anchors, final_anchors))
    if spec.rl:
        scores = _rewards(task, models)
    elif spec.traits.classifies_images:
        scores = _accuracies(task, models, request.checkpoint)
    else:
        scores = _losses(task, models, request.checkpoint)
    return Findings(
        **scores,
        checkpoint=str(request.checkpoint),
        state_digests={name: [state.digest for state in found] for name, found in states.items()},
        disagreement=_disagreement(list(states.values())),
        tokens_in_records=_tokens_in_records(next(iter(request.nodes.values())), len(fragments)),
    )


def _disagreement(nodes: Sequence[Sequence[FragmentState]]) -> float:
    from p2pdiloco.learn.disagreement import parameter_disagreement

    vectors = [np.concatenate([state.anchor for state in states]) for states in nodes]
    length = norm(vectors[0])
    return parameter_disagreement(vectors) / length if length else 0.0


def _tokens_in_records(directory: Path, num_fragments: int) -> int:
    """Returns the tokens that a node's merge records count, summed over the fragments."""
    total = 0
    with Store(directory, num_fragments, read_only=True) as store:
        for fragment in range(num_fragments):
            stored = store.load(fragment)
            assert stored, "its state was read before"
            # Each record holds a running total, so only the newest is needed.
            record = stored.merges[-1].record if stored.merges else stored.record
            total += unpack_record(record).tokens_total if record else 0
    return total


class _Scores(TypedDict, total=False):
    """The fields of `Findings` that depend on the task."""

    loss_before: float
    loss_after: float
    reward_before: float
    reward_after: float
    reward_by_chance: float | None
    reward_without_tools: float | None
    accuracy_before: float
    accuracy_after: float
    accuracy_by_chance: float
    sample: str


def _model_with(task: "Task", anchors: Sequence[Vector]) -> "Module":
    from p2pdiloco.models.run_model import set_weights

    model: Module = task.model()
    set_weights(model, task.spec, anchors)
    return model


def _losses(task: "Task", models: "Iterable[Module]", checkpoint: Path) -> _Scores:
    """Returns the held-out loss before and after training, in nats per byte, and a sample."""
    from p2pdiloco_daemon.workflows.export.generate import Sampler

    before, after = (task.score(model, thorough=True) for model in models)
    assert before and after, "text and chats have held-out data"
    if task.spec.traits.imitates_answers:
        sampler = Sampler(checkpoint, _ANSWER_TOKENS, task.spec.seed, temperature=0)
        prompt = SAMPLE_QUESTION
        sample = f"{prompt}\n{sampler.answer([{'role': 'user', 'content': prompt}])}"
    else:
        prompt = _PROMPT
        sample = prompt + Sampler(checkpoint, _SAMPLE_TOKENS, task.spec.seed).continue_text(prompt)
    return _Scores(loss_before=before.nats_per_byte, loss_after=after.nats_per_byte, sample=sample)


def _accuracies(task: "Task", models: "Iterable[Module]", checkpoint: Path) -> _Scores:
    """Evaluates on all held-out images, and saves the first in the checkpoint for the user to
    try."""
    from PIL import Image

    from p2pdiloco.tasks.vision import VisionTask
    from p2pdiloco_daemon.workflows.export.classify import Classifier

    assert isinstance(task, VisionTask)
    before, after = (task.score(model, thorough=True) for model in models)
    example = task.held_out[0]
    classifier = Classifier(checkpoint)
    Image.fromarray(example.pixels).save(checkpoint / SAMPLE_IMAGE)
    answer = classifier.describe(checkpoint / SAMPLE_IMAGE)
    return _Scores(
        loss_before=before.nats_per_token,
        loss_after=after.nats_per_token,
        accuracy_before=before.accuracy,
        accuracy_after=after.accuracy,
        accuracy_by_chance=task.chance(),
        sample=f"a held-out image of the class {classifier.classes[example.label]!r}\n{answer}",
    )


def _rewards(task: "Task", models: "Iterable[Module]") -> _Scores:
    """Returns the mean reward on unseen tasks before and after training, and a sample."""
    from p2pdiloco_daemon.training.rl.held_out import play_unseen

    spec = task.spec
    num_tasks = _PRETRAINED_TASKS if spec.model.checkpoint else _TASKS
    before, after = (play_unseen(spec, task.files, model, num_tasks) for model in models)
    return _Scores(
        reward_before=before.reward,
        reward_after=after.reward,
        reward_by_chance=_chance(spec),
        reward_without_tools=orders.TOOLLESS_REWARD if orders.is_orders(spec) else None,
        sample=after.sample,
    )


def _chance(spec: RunSpec) -> float | None:
    """Returns the reward of guessing in this RL run, if it is one whose value we know."""
    assert spec.rl
    if orders.is_orders(spec):
        return orders.CHANCE_REWARD
    if spec.rl.code:
        return reading.BLIND_REWARD if reading.is_reading(spec) else None
    is_guessing = (spec.rl.environment, spec.rl.turns_max) == ("guess", 4)
    return _RANDOM_DIGITS_REWARD if is_guessing else None


if __name__ == "__main__":
    serve(EVALUATE, lambda request, _: _evaluate_here(request))
