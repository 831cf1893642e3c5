"""What the learner tells the daemon when memory is short, or its model is unusual."""

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import pytest
import torch

from benchmarks.harness.unsigned_run import made_up_spec, write_text_shards
from p2pdiloco.learn.inner_loop import REGROWTH_STEPS_MIN
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.spec import DataSpec, ModelSpec, RunSpec, SyncSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.child.change_reporter import ChangeReporter
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket, MessageReader
from p2pdiloco_daemon.training.learner.child.task_evaluator import TaskEvaluator
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport

CONFIG = {"model_type": "llama", "vocab_size": 256, "hidden_size": 8, "intermediate_size": 8}
CONFIG |= {"num_hidden_layers": 1, "num_attention_heads": 1, "num_key_value_heads": 1}


class Scene:
    """A task and its model, whose passes fail with more than `rows_max` rows."""

    def __init__(self, folder: Path, ours: socket.socket, theirs: socket.socket) -> None:
        draft = RunSpec(
            name="test",
            model=ModelSpec(config=CONFIG),
            sync=SyncSpec(num_fragments=1),
            data=DataSpec(sequence_length=8),
        )
        write_text_shards(draft, folder)
        self.task = open_task(made_up_spec(draft), RunFiles.in_directory(folder))
        self.model = self.task.model()
        self.model.model.norm.register_forward_hook(self._allocate)
        self.rows_max = 1 << 20
        self.control, self._theirs = LearnerSocket(ours), theirs

    def heard(self) -> list[Any]:
        return MessageReader(get_args(messages.Message)).feed(self._theirs.recv(1 << 16))

    def _allocate(self, _norm: object, _inputs: object, output: torch.Tensor) -> None:
        if len(output) > self.rows_max:
            torch.empty(1 << 60)


@pytest.fixture
def scene(tmp_path: Path) -> Iterator[Scene]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.setblocking(False)
        yield Scene(tmp_path, ours, theirs)


def test_a_score_is_made_of_smaller_pieces_or_else_skipped_with_a_reason(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    evaluator = TaskEvaluator(scene.control, scene.task, scene.model)
    roomy = evaluator.evaluate()
    scene.rows_max = 5
    tight = evaluator.evaluate()
    assert roomy and tight and tight.nats_per_token == pytest.approx(roomy.nats_per_token)
    scene.rows_max = 0
    assert evaluator.evaluate() is None and scene.model.training
    (remark,) = scene.heard()
    LearnerReport().take(remark, 0.0)
    assert "held-out evaluation is skipped: it ran out of memory" in caplog.text


def test_each_change_of_the_fit_and_each_remark_is_told_once(scene: Scene) -> None:
    scene.model.register_forward_hook(lambda _m, _i, out: setattr(out, "logits", out.logits.sin()))
    loop = scene.task.trainer(scene.model, "node", "cpu", Fit("float32", 2))
    reporter = ChangeReporter(scene.control, scene.task, loop, "planned")
    for rows_max in [2, 1, *[2] * REGROWTH_STEPS_MIN]:
        scene.rows_max = rows_max
        loop.step()
        reporter.report()
    remark, *fits = (each for each in scene.heard() if not isinstance(each, messages.ShardOpened))
    assert "logits are computed whole" in remark.text
    assert [(each.micro_batch_size, each.reason) for each in fits] == [
        (2, "planned"),
        (1, "a step ran out of memory"),
        (2, "there is memory for it again"),
    ]
