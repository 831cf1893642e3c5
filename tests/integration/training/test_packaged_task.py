"""The task of docs/internals/extending.md works from an installed package, in every command."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from extensions import TASK_COMMAND, install_package
from tiny_checkpoint import write_chats, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, PagedDaemon, free_port
from benchmarks.harness.launchers import EXECUTED
from p2pdiloco import UserError, parse_spec, read_spec_file, registry
from p2pdiloco.errors import PeerError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import GenesisSpec, Manifest, TensorLayout
from p2pdiloco.spec.signed import canonical_bytes, spec_from_bytes
from p2pdiloco.spec.task import task_definition
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main

TASK = "my-diloco:floored"
DRAFT = f'name = "a"\ntask = "{TASK}"\nmodel.checkpoint = "base"\n'
NOT_INSTALLED = "needs the package my-diloco, which is not installed"


def forget_the_package() -> None:
    registry._installed.cache_clear()
    task_definition.cache_clear()
    for name in ("my_floored", "my_floored_task"):
        sys.modules.pop(name, None)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The folder of the package, which this process and its children have on their paths."""
    site = tmp_path / "site"
    site.mkdir()
    install_package(site)
    monkeypatch.syspath_prepend(site)
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
    yield site
    forget_the_package()


@pytest.fixture
def project(site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current directory, with the model and the chats that the page's command names."""
    write_checkpoint(tmp_path / "my-model")
    write_chats(tmp_path / "chats.jsonl")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def signed_bytes(spec_file: Path) -> bytes:
    draft = with_defaults(read_spec_file(spec_file))
    manifest = Manifest(task=TASK, files=(), footprint=None, versions={"p2pdiloco": "0.6.0"})
    genesis = GenesisSpec(
        num_parameters=10,
        tensors=(TensorLayout(name="w", shape=(10,)),),
        state_digests=("0" * 64,) * draft.sync.num_fragments,
        manifest=manifest,
    )
    return canonical_bytes(draft.with_genesis(genesis))


def test_a_member_reads_the_signed_keys_without_the_tasks_class(site: Path) -> None:
    run = spec_from_bytes(signed_bytes(site / "my_floored.toml"))
    assert run.options_as(run.task_definition.options).model_dump() == {"floor": 0.5}
    assert "my_floored_task" not in sys.modules


def test_an_option_that_is_left_out_is_signed_too(site: Path) -> None:
    file = site / "my_floored.toml"
    file.write_text(file.read_text().replace("task_options.floor = 0.5", ""))
    run = spec_from_bytes(signed_bytes(file))
    assert run.task_options == run.task_definition.options().model_dump() != {}


def test_a_member_without_the_package_is_told_its_name_and_nothing_else(site: Path) -> None:
    signed = signed_bytes(site / "my_floored.toml")
    site.rename(site.with_name("uninstalled"))
    forget_the_package()
    with pytest.raises(PeerError, match=f"^the run's spec: task: {NOT_INSTALLED}[^\n]*$"):
        spec_from_bytes(signed)


def test_an_owner_without_the_package_is_told_its_name(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(UserError, match=f"task: {NOT_INSTALLED}"):
        parse_spec(DRAFT, "run.toml")
    with pytest.raises(SystemExit):
        main(["new", "--task", TASK])
    assert NOT_INSTALLED in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (DRAFT + "task_options.floor = -1", "task_options.floor: expected greater than or equal"),
        (DRAFT + 'task_options.floor = "1"', "task_options.floor: .*write it without quotes"),
        (DRAFT + "task_options.flor = 1", 'unknown key "flor"; .* has the keys floor'),
        (DRAFT + "inner.dpo_beta = 0.5", 'inner.dpo_beta needs task = "dpo"'),
        (f'name = "a"\ntask = "{TASK}"', "the task floored needs a pretrained model"),
        ('name = "a"\ntask_options.floor = 1', "has no keys in this table"),
        ('name = "a"\ntask = "my-diloco:median"', "has no entry point median"),
    ],
)
def test_a_mistake_in_the_spec_is_explained(site: Path, text: str, words: str) -> None:
    with pytest.raises(UserError, match=words):
        parse_spec(text, "run.toml")


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("import Field", "import Fields", "cannot be imported: .*Fields"),
        ("default=0.2, ", "", "task_options.floor needs a default"),
        ("FLOORED = replace", "FLOORED = 1\nOTHER = replace", "must name a TaskDefinition"),
    ],
)
def test_a_mistake_in_the_package_is_explained(site: Path, old: str, new: str, words: str) -> None:
    module = site / "my_floored.py"
    module.write_text(module.read_text().replace(old, new))
    with pytest.raises(UserError, match=words):
        parse_spec(DRAFT, "run.toml")


def test_no_definition_imports_torch(site: Path) -> None:
    code = (
        "import sys; from p2pdiloco import parse_spec; "
        f"parse_spec({DRAFT!r}, 'run.toml').task_definition.foreign_keys; "
        "assert not sys.modules.keys() & {'torch', 'transformers'}"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_new_writes_the_tasks_keys_and_check_steps_with_its_loss(
    project: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = project / "floored.toml"
    assert main(["new", *TASK_COMMAND[1:]]) == 0
    assert "[task_options]\n# A chat whose loss is below this" in file.read_text()
    draft = with_defaults(read_spec_file(file))
    assert (draft.task, draft.task_options) == (TASK, {"floor": 0.5})
    assert draft.inner.warmup_steps == 10

    # No chat has a loss as high as this floor, so the floor is the step's loss.
    file.write_text(file.read_text().replace("floor = 0.5", "floor = 50"))
    capsys.readouterr()
    assert main(["check", str(file), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["task"] == TASK
    assert report["step"]["loss"] == pytest.approx(50)


@pytest.mark.slow
@pytest.mark.loopback
@pytest.mark.exhaustive
def test_two_members_train_and_export_and_a_third_lacks_the_package(
    site: Path, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commands are executed, because a forked one would have the forkserver's packages."""
    where = ["--listen", "127.0.0.1", "--port", str(free_port()), "--status-port", "0", "--no-upnp"]
    words = [*TASK_COMMAND, *where, "--wait-for", "2", "--epochs", "3"]
    with ExitStack() as stack:
        owner = PagedDaemon(project / "owner", words, launcher=EXECUTED)
        stack.callback(owner.end)
        invite = owner.line_starting(PREFIX)

        with monkeypatch.context() as without_package:
            others = os.environ["PYTHONPATH"].split(os.pathsep)[1:]
            without_package.setenv("PYTHONPATH", os.pathsep.join(others))
            bert = NodeProcess(project / "bert", invite, launcher=EXECUTED)
        stack.callback(bert.end)
        assert bert.process.wait(PATIENCE_S) == 2, bert.words()
        assert NOT_INSTALLED in bert.words() and "Traceback" not in bert.words()

        anna = NodeProcess(project / "anna", invite, launcher=EXECUTED)
        stack.callback(anna.end)
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
        assert anna.process.wait(PATIENCE_S) == 0, anna.words()

    assert "Traceback" not in owner.words() + anna.words()
    assert main(["export", "annas", "--from", str(anna.directory)]) == 0
    base, ours, hers = (
        (project / name / "model.safetensors").read_bytes()
        for name in ("my-model", "floored-model", "annas")
    )
    assert base != ours == hers
    assert TASK in (project / "floored-model/README.md").read_text()
