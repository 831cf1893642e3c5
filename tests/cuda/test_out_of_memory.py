"""A learner goes on when CUDA's own allocator runs out of memory."""

from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from p2pdiloco.errors import TooLittleMemoryError
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco_daemon.workflows.doctor import sample_runs

pytestmark = pytest.mark.slow

NewTrainer = Callable[[], LocalModel]


@pytest.fixture(scope="module")
def new_trainer(tmp_path_factory: pytest.TempPathFactory) -> NewTrainer:
    """The wide MLP makes the activations larger than the allocator's blocks."""

    def write_inputs(folder: Path) -> sample_runs.RunSpec:
        return sample_runs.chat(folder, {**sample_runs.TINY, "intermediate_size": 4096})

    run = sample_runs.build(write_inputs, tmp_path_factory.mktemp("run"))
    return lambda: run.trainer("cuda", "float32")


def leave_free(num_bytes: int) -> None:
    torch.cuda.empty_cache()
    _, total_bytes = torch.cuda.mem_get_info()
    allowed_bytes = torch.cuda.memory_reserved() + num_bytes
    torch.cuda.set_per_process_memory_fraction(allowed_bytes / total_bytes)


def test_a_step_is_repeated_in_smaller_passes_with_the_same_loss(new_trainer: NewTrainer) -> None:
    roomy, cramped = new_trainer(), new_trainer()
    for trainer in (roomy, cramped):
        trainer.steer(1.0, 4)
        trainer.step()
    torch.cuda.reset_peak_memory_stats()
    expected = roomy.step()
    leave_free((torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated()) // 2)
    result = cramped.step()
    assert cramped.fit != roomy.fit and result.tokens == expected.tokens
    assert result.loss == pytest.approx(expected.loss, abs=1e-4)


def test_a_step_without_any_room_says_what_to_do(new_trainer: NewTrainer) -> None:
    trainer = new_trainer()
    leave_free(0)
    with pytest.raises(TooLittleMemoryError, match="on cuda with one sequence at a time"):
        trainer.step()
