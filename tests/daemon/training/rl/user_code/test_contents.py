"""The prompts that the data calls test rows are the held-out tasks."""

from pathlib import Path

from p2pdiloco_daemon.training.code_facts import Contents
from p2pdiloco_daemon.training.rl.user_code.contents import HELD_OUT, read_row, write_rows


def test_only_the_test_rows_are_held_out_and_their_copies_are_not_trained_on(
    tmp_path: Path,
) -> None:
    rows = [{"prompt": f"task {number}"} for number in range(100)]
    contents = Contents.model_construct(has_environment=False)
    written = write_rows(rows, tmp_path, contents, [{"prompt": "task 7"}, {"prompt": "new"}])
    assert (written.num_training_rows, written.num_held_out_rows) == (99, 2)
    assert read_row(tmp_path, HELD_OUT, 1) == {"prompt": "new"}
