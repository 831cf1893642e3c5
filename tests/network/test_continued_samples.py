"""The people of a release's samples upgrade, and go on with the commands that they typed before.

Each sample gets a host of the lab, where the ports in its invites and options are free.
"""

import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
from released_samples import (
    AMENDED_OUTER_RATE,
    Person,
    Sample,
    read_sample,
    restore_sample,
    stored_samples,
    tokens_merged,
    versions,
    weight_digests,
)
from required_lab import required_lab

from benchmarks.harness.daemons import PATIENCE_S, wait_until
from p2pdiloco_daemon.status.view import JsonObject

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

FOLDERS = stored_samples()
SAMPLES = {name: read_sample(folder) for name, folder in FOLDERS.items()}
UNFINISHED = [name for name, sample in SAMPLES.items() if not sample.is_finished]
OF_TRAIN = [name for name in SAMPLES if Path(name).name.startswith("train-")]
AMENDED = [name for name in SAMPLES if Path(name).name == "amended"]
BARE_TRAIN = "p2pdiloco train run.toml --listen 127.0.0.1 --no-upnp"

People = Callable[[str], Person]


@pytest.fixture
def person(name: str, tmp_path: Path) -> Iterator[People]:
    """Restores the sample, and yields a function that returns one of its people."""
    restore_sample(FOLDERS[name], tmp_path / "sample")
    with required_lab() as lab:
        yield partial(Person, tmp_path / "sample", machine=lab.public("shared"))
    for log in tmp_path.glob("sample/*.log"):
        assert "Traceback" not in log.read_text() and "damaged" not in log.read_text()


def wait_for_own_merges(
    member: Person, process: subprocess.Popen[bytes], sample: Sample
) -> JsonObject:
    """Waits until the member's work is merged, and each fragment has moved on."""

    def has_contributed(status: JsonObject) -> bool:
        merges = (each for each in status["rounds"] if each["outcome"] == "merged")
        return any(status["peer_id"] in each["contributors"] for each in merges)

    first = member.until(process, "a merge of its work", has_contributed)
    assert first["run"]["membership_id"] == sample.run_id
    return member.until(
        process,
        "merges of each fragment",
        lambda s: all(now > then for now, then in zip(versions(s), versions(first), strict=True)),
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", UNFINISHED)
def test_an_unfinished_run_goes_on_merging(name: str, person: People) -> None:
    sample, owner, anna = SAMPLES[name], person("owner"), person("anna")
    with owner.running(sample.commands["owner"]) as owners:
        resumed = owner.until(owners, "its progress", tokens_merged)
        assert resumed["run"]["membership_id"] == sample.run_id
        with anna.running(sample.commands["anna"]) as annas:
            status = wait_for_own_merges(anna, annas, sample)
            assert status["tokens"]["adds_up"] and status["run"]["id"] == resumed["run"]["id"]
            assert tokens_merged(status) > tokens_merged(resumed)
            owner.until(owners, "her merges", lambda s: tokens_merged(s) >= tokens_merged(status))


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_bare", [False, True], ids=["same command", "bare"])
@pytest.mark.parametrize("name", [name for name in OF_TRAIN if name in UNFINISHED])
def test_train_resumes_an_unfinished_run_and_delivers_it(
    name: str, person: People, is_bare: bool
) -> None:
    sample, owner, anna = SAMPLES[name], person("owner"), person("anna")
    with (
        owner.running(BARE_TRAIN if is_bare else sample.commands["owner"]) as owners,
        anna.running(sample.commands["anna"]) as annas,
    ):
        wait_for_own_merges(anna, annas, sample)
        owner.run("p2pdiloco finish")
        assert (owners.wait(PATIENCE_S), annas.wait(PATIENCE_S)) == (0, 0)
    anna.run("p2pdiloco export model --no-evaluate")
    ours, hers = weight_digests(owner.project / "run-model"), weight_digests(anna.project / "model")
    assert ours["model.safetensors"] == hers["model.safetensors"]
    assert [path.name for path in owner.project.glob("*.toml")] == ["run.toml"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_bare", [False, True], ids=["same command", "bare"])
@pytest.mark.parametrize("name", [name for name in OF_TRAIN if name not in UNFINISHED])
def test_train_keeps_the_model_of_a_finished_run_and_starts_no_other(
    name: str, person: People, is_bare: bool
) -> None:
    owner = person("owner")
    model, before = owner.project / "run-model", sorted(owner.project.iterdir())
    delivered = weight_digests(model)
    printed = owner.run(BARE_TRAIN if is_bare else SAMPLES[name].commands["owner"])
    assert "run-model" in printed and "only nodes on this machine" not in printed
    assert delivered and weight_digests(model) == delivered
    assert sorted(owner.project.iterdir()) == before


@pytest.mark.parametrize("name", AMENDED)
def test_the_revocation_the_amendment_and_the_unused_invite_hold(name: str, person: People) -> None:
    sample, owner, carol = SAMPLES[name], person("owner"), person("carol")
    assert sample.unused_invite
    with owner.running(sample.commands["owner"]) as owners:
        owner.until(owners, "its progress", tokens_merged)
        assert "the owner has revoked this node" in person("bob").run("p2pdiloco join", 2)
        with carol.running(carol.join_command(sample.unused_invite)) as carols:
            status = wait_for_own_merges(carol, carols, sample)
    assert status["learning_rates"]["outer"] == AMENDED_OUTER_RATE


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", AMENDED)
def test_a_member_who_was_ahead_waits_for_the_owner_who_can_go_on_from_her_model(
    name: str, person: People
) -> None:
    sample, owner, anna = SAMPLES[name], person("owner"), person("anna")
    [node] = anna.home.glob(".local/share/p2pdiloco/nodes/*")
    with anna.running(sample.commands["anna"]) as annas:
        wait_until("she waits", lambda: "once its owner has started it" in anna.log.read_text())
        anna.run("p2pdiloco export hers --newest --no-evaluate")
        assert not (node / "before").exists()
        with owner.running(sample.commands["owner"]):
            wait_until("the owner is told", lambda: "--continue-from" in owner.log.read_text())
        assert f"send the folder {node / 'before'}" in anna.log.read_text()
        anna.run("p2pdiloco pause")
        sent = shutil.copytree(node / "before", owner.project / "from-anna")
        with owner.running(f"{sample.commands['owner']} --continue-from {sent}") as owners:
            resumed = owner.until(owners, "her progress", tokens_merged)
            assert tokens_merged(resumed) >= sample.tokens_merged
            owner.run("p2pdiloco export ours --newest --no-evaluate")
            anna.run("p2pdiloco resume")
            run_id = resumed["run"]["id"]
            anna.until(annas, "the change", lambda s: (s["run"] or {}).get("id") == run_id)
            wait_for_own_merges(anna, annas, sample)
    assert weight_digests(owner.project / "ours") == weight_digests(anna.project / "hers")
