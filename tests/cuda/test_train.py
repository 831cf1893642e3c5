"""`train` takes each kind of data to an export on a card, and `export` and `sample` use it too."""

import json
import re
from pathlib import Path

import pytest
from chat_loss import answer_loss
from own_tasks import write_sources
from tiny_checkpoint import unseen_chats, write_chats, write_checkpoint
from tiny_vlm import write_labelled_pictures, write_picture, write_vlm

from benchmarks.harness.families import FAMILIES
from benchmarks.harness.launchers import Executed
from benchmarks.harness.null_gpu.counters import counting
from p2pdiloco.spec.files import sha256_of
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import best_path
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import HISTORY_FILE
from p2pdiloco_daemon.status.view import JsonObject
from tests.cuda.homes import Homes, after_a_step, output_of, setup_of
from tests.integration.commands.test_train import answer_beyond
from tests.integration.rl.test_four_bit_swarm import REWARDS
from tests.support.accusations import is_accusation

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

TYPED = Executed(is_supervised=False)
"""Starts a new interpreter, so that only the command's own imports come before its forks."""


def test_two_cards_train_in_4_bits_and_a_third_exports_and_samples(
    homes: Homes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    base, chats = write_checkpoint(tmp_path / "base"), write_chats(tmp_path / "chats.jsonl")
    in_4_bits = ["--precision", "4bit"]
    together = ["--invite", "Anna", "--wait-for", "2", "--epochs", "1000"]
    owner = homes.train("4060", base, chats, *together, *in_4_bits, launcher=TYPED)
    anna = homes.join("2060", owner.line_starting(PREFIX), in_4_bits, TYPED)
    anna.until("merged work", lambda status: (status["tokens"] or {}).get("merged"))
    hers = anna.until("enough steps to learn", lambda status: status["learner"]["step"] >= 150)
    ours = after_a_step(owner)
    assert setup_of(hers) == setup_of(ours) == ("cuda", "4bit", 0)
    assert main(["finish", "--dir", owner.get()["directory"]]) == 0
    output_of(anna)
    assert "before training, " in output_of(owner)
    model = tmp_path / "run-model"
    assert answer_loss(model, unseen_chats()) < answer_loss(base, unseen_chats()) - 0.1

    assert main(["export", str(tmp_path / "annas"), "--from", str(anna.directory)]) == 0
    owners = Path(ours["directory"])
    for scored in (owners / HISTORY_FILE, best_path(owners)):  # An export would take their scores.
        scored.unlink()
    with counting() as exporting:  # Only the owner's node still has the rows to evaluate on.
        assert main(["export", str(tmp_path / "ours"), "--from", ours["directory"]]) == 0
    weights = [each / "model.safetensors" for each in (model, tmp_path / "annas")]
    assert exporting.num_launches and weights[0].read_bytes() == weights[1].read_bytes()

    sample = ["sample", str(model), "--prompt", "1 + 1?", "--tokens", "8", "--temperature", "0"]
    capsys.readouterr()
    with counting() as sampling:
        assert main(sample) == 0
    answer = capsys.readouterr().out
    assert main([*sample, "--device", "cpu"]) == 0
    assert sampling.num_launches and answer == capsys.readouterr().out


@pytest.mark.exhaustive
def test_a_preference_is_learnt_in_fp16(homes: Homes, tmp_path: Path) -> None:
    rows = [{"prompt": f"{i}?", "chosen": "yes", "rejected": "no"} for i in range(250)]
    (pairs := tmp_path / "pairs.json").write_text(json.dumps(rows))
    options = ["--task", "dpo", "--epochs", "1", "--precision", "fp16"]
    owner = homes.train("2060", write_checkpoint(tmp_path / "base"), pairs, *options)
    assert setup_of(after_a_step(owner)) == ("cuda", "fp16", 0)
    said = output_of(owner)
    assert re.search(r"preference accuracy: 50\.0% before.*100\.0% after", said), said


@pytest.mark.exhaustive
def test_the_colours_of_pictures_are_learnt_in_bf16(
    homes: Homes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model, table = write_vlm(tmp_path / "base"), write_labelled_pictures(tmp_path / "colours", 210)
    owner = homes.train("3090", model, table, "--epochs", "0.75", "--precision", "bf16")
    assert setup_of(after_a_step(owner)) == ("cuda", "bf16", 0)
    said = output_of(owner)
    assert re.search(r"exact match: 0\.0% before.*100\.0% after", said), said

    colour = write_picture(photo := tmp_path / "new.jpg", 1000, (200, 150))
    with counting() as counts:
        assert main(["sample", str(tmp_path / "run-model"), "--image", str(photo)]) == 0
    assert counts.num_launches and capsys.readouterr().out.split()[-1] == colour


@pytest.mark.exhaustive
def test_a_card_serves_the_adapter_that_it_trains(homes: Homes, tmp_path: Path) -> None:
    base, chats = write_checkpoint(tmp_path / "base"), write_chats(tmp_path / "chats.jsonl")
    options = ["--serve", "--epochs", "1000", "--precision", "bf16"]
    owner = homes.train("3090", base, chats, *options)
    old = answer_beyond(owner, 0)
    assert answer_beyond(owner, old["policy_versions"][0])["logprobs"] != old["logprobs"]
    status = after_a_step(owner)
    assert setup_of(status) == ("cuda", "bf16", 0) and status["rollouts"]["restarts"] == 0
    card = homes.card("3090")
    assert card.users() == [owner.learner().pid], "one process has the base"


@pytest.mark.exhaustive
@pytest.mark.parametrize("family", ["qwen3", "qwen3_5_text"])
def test_two_cards_learn_from_rewards_and_each_holds_the_base_once(
    family: str, homes: Homes, tmp_path: Path
) -> None:
    rows = [{"prompt": [{"role": "user", "content": f"Say {n}"}]} for n in range(40)]
    write_sources(tmp_path, REWARDS, rows)
    base = write_checkpoint(tmp_path / "base", FAMILIES[family].model().bfloat16())
    files = [f"--code={tmp_path / 'rewards.py'}", f"--prompts={tmp_path / 'prompts.jsonl'}"]
    step = ["--set=rl.num_groups=2", "--set=rl.group_size=4"]
    options = [*files, *step, "--set=rl.answer_tokens_max=3", "--precision=4bit", "--wait-for=2"]
    owner = homes.train("4060", base, None, *options)
    consent = ["--allow-code", sha256_of(tmp_path / "rewards.py")]
    anna = homes.join("2060", owner.line_starting(PREFIX), consent)
    card = homes.card("4060")
    after_a_step(owner)

    def is_evaluated(status: JsonObject) -> bool:
        assert card.users() == [owner.learner().pid], "nothing else loads it"
        return len(status["reward_curve"]) >= 2 and status["overview"]["evaluation"]["reward"]

    owner.until("two steps and a held-out reward", is_evaluated)
    assert setup_of(anna.get()) == setup_of(after_a_step(owner)) == ("cuda", "4bit", 0)
    assert main(["finish", "--dir", owner.get()["directory"]]) == 0
    said = output_of(owner) + output_of(anna)
    assert "held-out reward in 4bit" in said and not any(map(is_accusation, said.splitlines()))
