"""On a card of 40 MB, `train` trains long chats or names what helps, and its node agrees."""

import json
import random
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest
import torch
from tiny_checkpoint import tiny_model, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, Daemon, NodeProcess, free_port
from benchmarks.harness.launchers import Executed
from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.errors import UserError
from p2pdiloco.models.hardware.devices import RDNA3
from p2pdiloco.models.memory.fit import Preferences, learner_bytes
from p2pdiloco.models.memory.ladder import smallest_fit
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest, Hardware, OwnNode
from p2pdiloco_daemon.owner.preflight.report import Checked
from p2pdiloco_daemon.training.memory import resources

CARD_BYTES = 40_000_000
LENGTH = 2048
TYPED = Executed(is_supervised=False)
Train = Callable[..., Daemon]


def write_long_chats(folder: Path, num_turns: int = 16, num_letters: int = 60) -> None:
    rng = random.Random(0)
    with (folder / "chats.jsonl").open("w") as file:
        for _ in range(8):
            messages = [
                {"role": role, "content": "".join(rng.choices("jqxz", k=num_letters))}
                for role in ("user", "assistant") * num_turns
            ]
            print(json.dumps({"messages": messages}), file=file)


@pytest.fixture(autouse=True)
def card(ledger: Ledger, tmp_path: Path) -> Iterator[None]:
    """The card has a Radeon's row, which has no fused attention unless a probe finds it."""
    write_checkpoint(tmp_path / "base", tiny_model(max_position_embeddings=8192))
    write_long_chats(tmp_path)
    ledger.memory_bytes = ledger.used_bytes + CARD_BYTES
    with imitating(RDNA3):
        yield


def draft_of(length: int = LENGTH) -> RunSpec:
    data = DataSpec(source="files", paths=("chats.jsonl",))
    return with_defaults(fine_tuning("a", "base", data, AdapterSpec(), length))


def check(
    folder: Path, node: OwnNode | None, length: int = LENGTH, device: str = DEVICE
) -> Checked:
    hardware = Hardware(device=device, node=node)
    draft = draft_of(length)
    return try_draft(
        CheckRequest(draft=draft, base=folder, directory=folder / "run", hardware=hardware)
    )


def lengths_in(text: object) -> list[int]:
    return [int(each) for each in re.findall(r"--max-length (\d+)", str(text))]


@pytest.mark.slow
def test_the_length_that_is_named_is_the_one_that_is_chosen_and_the_card_takes_the_step(
    tmp_path: Path,
) -> None:
    with pytest.raises(UserError, match=f"memory on {DEVICE}.*--no-train") as refusal:
        check(tmp_path, OwnNode())
    report = check(tmp_path, OwnNode(chooses_length=True)).report
    assert lengths_in(refusal.value) == [report.length.chosen]
    assert report.length.longest <= report.length.chosen < LENGTH
    assert report.step.device == DEVICE


@pytest.mark.exhaustive
def test_a_script_still_starts_a_run_for_the_others_unless_it_asks_for_the_node(
    tmp_path: Path,
) -> None:
    report = check(tmp_path, OwnNode(is_unattended=True)).report
    [warning] = [each for each in report.warnings if "only the other members will train" in each]
    with pytest.raises(UserError, match="cannot train") as refusal:
        check(tmp_path, OwnNode(is_unattended=True, is_required=True))
    assert lengths_in(warning) == lengths_in(refusal.value) != []


@pytest.mark.exhaustive
@pytest.mark.parametrize("short_row", ["", '{"prompt": "Ready?", "completion": "Yes."}'])
def test_a_length_that_loses_the_answers_is_not_chosen(tmp_path: Path, short_row: str) -> None:
    rows = [json.dumps({"prompt": "jqxz" * 480, "completion": letter * 20}) for letter in "jqxz"]
    (tmp_path / "chats.jsonl").write_text("\n".join([short_row, *rows]))
    report = check(tmp_path, OwnNode(chooses_length=True, is_unattended=True)).report
    assert report.length.chosen is None and report.length.longest > 1920
    assert "only the other members will train" in "".join(report.warnings)
    with pytest.raises(UserError, match=r"smaller --model.*--no-train"):
        check(tmp_path, OwnNode(chooses_length=True))


@pytest.mark.exhaustive
def test_an_owner_who_does_not_train_is_told_that_the_step_was_the_cpu_s(tmp_path: Path) -> None:
    report = check(tmp_path, None).report
    assert report.step.device == "cpu" and "are the CPU's, because" in "".join(report.warnings)
    assert report.length.chosen is None and 0 < report.length.trainable < report.length.longest


@pytest.mark.exhaustive
def test_a_card_takes_the_step_with_the_attention_that_its_probe_finds_and_nothing_spare(
    ledger: Ledger, tmp_path: Path
) -> None:
    spec = draft_of().with_genesis(check(tmp_path, None, device="cpu").genesis)
    fusing = replace(RDNA3, fuses_attention=("float32", "bf16"))
    needed = learner_bytes(spec, smallest_fit(spec, Preferences(), fusing), fusing)
    ledger.fuses_attention = True
    ledger.memory_bytes = ledger.used_bytes + int(1.02 * needed)
    assert check(tmp_path, OwnNode()).report.step.device == DEVICE


@pytest.mark.slow
def test_a_step_that_exhausts_the_card_is_repeated_on_the_cpu(
    ledger: Ledger, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another program takes the card's memory after it was measured."""
    monkeypatch.setattr(torch.standin, "mem_get_info", lambda _: (10**9, 10**9))
    report = check(tmp_path, None).report
    assert report.step.device == "cpu" and "ran out of memory" in "".join(report.warnings)


@pytest.mark.exhaustive
def test_no_length_is_advised_that_does_not_fit(tmp_path: Path) -> None:
    write_long_chats(tmp_path, num_turns=1, num_letters=3000)
    with pytest.raises(UserError, match="more memory than this machine has") as refusal:
        check(tmp_path, OwnNode(), length=128)
    [length] = lengths_in(refusal.value)
    write_long_chats(tmp_path)
    assert check(tmp_path, OwnNode(), length).report.step.device == DEVICE


def test_the_memory_limit_counts(tmp_path: Path) -> None:
    node = OwnNode(limit_bytes=10**8, is_required=True, chooses_length=True)
    with pytest.raises(UserError, match=r"the limit is 100\.0 MB.*raise --memory"):
        check(tmp_path, node, 128, "cpu")


@pytest.mark.exhaustive
def test_a_small_machine_without_a_gpu_still_starts_a_run_for_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resources, "free_host_bytes", lambda: 10**6)
    report = check(tmp_path, OwnNode(chooses_length=True), 128, "cpu").report
    assert "only the other members will train" in "".join(report.warnings)


@pytest.fixture
def train(
    children_have_device: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Train]:
    """Starts the real command, all of whose processes have such a card."""
    monkeypatch.setenv("STAND_IN_ROW", "RDNA3")
    monkeypatch.setenv("STAND_IN_BYTES", str(CARD_BYTES))
    words = ["train", str(tmp_path / "long.toml"), "--model", str(tmp_path / "base")]
    words += ["--data", str(tmp_path / "chats.jsonl"), "--end-tokens", "500", "--no-evaluate"]
    words += ["--listen", "127.0.0.1", "--port", str(free_port()), "--status-port", "0"]
    numbers = count()

    def start(*more: str) -> Daemon:
        owner = Daemon(tmp_path / f"owner-{next(numbers)}", [*words, *more], launcher=TYPED)
        stack.callback(owner.end)
        return owner

    with ExitStack() as stack:
        yield start


def output_of(command: Daemon, exit_code: int = 0) -> str:
    assert command.process.wait(PATIENCE_S) == exit_code, command.words()
    return command.words()


@pytest.mark.loopback
@pytest.mark.slow
@pytest.mark.exhaustive
def test_train_chooses_a_length_and_resumes_with_it_when_less_is_free(
    train: Train, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = train()
    first.line_starting("Ctrl-C stops")
    before = first.words()
    first.leave()
    length = read_spec_file(tmp_path / "long.toml").data.sequence_length
    assert f"lowered to {length:,} tokens" in before and "GPUs of 8 GB or more can join" in before
    assert re.search(f"^device +{DEVICE}", before, re.MULTILINE)
    assert all(each <= length for each in lengths_in(before))

    monkeypatch.setenv("STAND_IN_BYTES", str(int(0.9 * CARD_BYTES)))
    assert "resuming the run" in output_of(train())
    assert (tmp_path / "long-model/model.safetensors").exists()


@pytest.mark.loopback
@pytest.mark.slow
@pytest.mark.exhaustive
def test_train_stops_before_it_signs_and_the_length_that_it_names_trains(
    train: Train, tmp_path: Path
) -> None:
    said = output_of(train("--max-length", str(LENGTH), "--device", DEVICE), exit_code=2)
    assert not any(tmp_path.rglob("run.spec")), "the run was signed"
    [length] = lengths_in(said)
    output_of(train("--max-length", str(length)))
    assert (tmp_path / "long-2-model/model.safetensors").exists()


@pytest.mark.loopback
@pytest.mark.slow
@pytest.mark.exhaustive
def test_with_no_train_a_small_member_learns_the_length_and_a_large_one_trains(
    train: Train, tmp_path: Path
) -> None:
    owner = train("--max-length", str(LENGTH), "--no-train")
    invite = owner.line_starting(PREFIX)
    with ExitStack() as stack:
        small = NodeProcess(
            tmp_path / "small", invite, options=["--device", DEVICE], launcher=TYPED
        )
        stack.callback(small.end)
        [length] = lengths_in(output_of(small, exit_code=2))
        large = NodeProcess(tmp_path / "large", invite, options=["--device", "cpu"], launcher=TYPED)
        stack.callback(large.end)
        assert f"and {length:,} fit here" in output_of(owner)
    assert (tmp_path / "long-model/model.safetensors").exists()
