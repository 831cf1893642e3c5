"""Each example of docs/internals/extending.md works, from an installed package or in a fork.

`test_packaged_task.py` has the task.
"""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from extensions import FORKED, install_package, write_example

from p2pdiloco import RunSpec, UserError, parse_spec, plan_fragments, read_spec_file, registry
from p2pdiloco.errors import PeerError
from p2pdiloco.learn.inner_optimizer import InnerOptimizer
from p2pdiloco.models.memory.fit import state_bytes
from p2pdiloco.optim.fragment_state import genesis
from p2pdiloco.optim.replica import replica_of
from p2pdiloco.recipes import draft_warnings, with_defaults
from p2pdiloco.spec import GenesisSpec, Manifest, TensorLayout
from p2pdiloco.spec.signed import canonical_bytes, spec_from_bytes

ROOT = Path(__file__).parents[3]
MODULES = ("my_median", "my_sign", "my_momentum")
KEYS = ("sync.merge", "sync.wire", "sync.mix_wire", "inner.optimizer")

DELTA = np.random.default_rng(0).normal(0, 0.001, 200_003).astype(np.float32)
"""It spans two pieces of a payload, and ends inside a block and inside a byte."""


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder on the path, with the package and each example's spec."""
    install_package(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    registry._installed.cache_clear()
    for name in MODULES:
        sys.modules.pop(name, None)


def run_of(draft: RunSpec) -> RunSpec:
    tensors, digests = (TensorLayout(name="w", shape=(10,)),), ("0" * 64,) * 6
    return draft.with_genesis(
        GenesisSpec(
            num_parameters=10,
            tensors=tensors,
            state_digests=digests,
            manifest=Manifest(task="text"),
        )
    )


def signed_with(key: str, value: str) -> bytes:
    """The bytes of a run's spec, as an owner with that extension would sign them."""
    values, (table, name) = json.loads(canonical_bytes(run_of(RunSpec(name="a")))), key.split(".")
    values[table][name] = value
    return json.dumps(values, sort_keys=True, separators=(",", ":")).encode()


def merged(spec_file: Path, deltas: list[np.ndarray]) -> np.ndarray:
    """Returns the outer gradient that a replica applies, which is its first momentum."""
    replica = replica_of(read_spec_file(spec_file), plan_fragments({"w": DELTA.shape}, 1, ()))
    replica.put(genesis(0, np.zeros_like(DELTA)))
    sent = [replica.encode_outer_gradient(0, 0, -delta) for delta in deltas]
    payload = replica.merge(0, [(replica.check_contribution(0, each), 1.0) for each in sent])
    assert len(payload) <= replica.payload_bytes_max(0)
    return replica.apply(0, 1, payload).momentum


def test_the_merge_rule_ignores_an_outlier(site: Path) -> None:
    result = merged(site / "my_median.toml", [DELTA, 2 * DELTA, -50 * DELTA])
    np.testing.assert_allclose(result, DELTA, atol=1e-4)


def test_the_codec_sends_signs(site: Path) -> None:
    result = merged(site / "my_sign.toml", [DELTA, 3 * DELTA])
    np.testing.assert_allclose(result, 2 * np.abs(DELTA).mean() * np.sign(DELTA), rtol=0.3)


def test_the_optimizer_steps_as_by_itself_also_across_a_restart(site: Path) -> None:
    inner, cpu = read_spec_file(site / "my_momentum.toml").inner, torch.device("cpu")
    ours, plain = torch.nn.Linear(3, 2), torch.nn.Linear(3, 2)
    plain.load_state_dict(ours.state_dict())
    expected, state = torch.optim.SGD(plain.parameters(), 0.05, momentum=0.9), {}
    for _ in range(3):
        optimizer = InnerOptimizer(ours, inner, cpu)
        optimizer.restore(state)
        for model in (ours, plain):
            model.zero_grad()
            model(torch.ones(3)).square().sum().backward()
        optimizer.reserve()
        optimizer.step(0.05)
        expected.step()
        state = optimizer.state()
    torch.testing.assert_close(ours.state_dict(), plain.state_dict())


def test_a_learner_plans_with_the_optimizers_memory(site: Path) -> None:
    drafts = read_spec_file(site / "my_momentum.toml"), RunSpec(name="adamw")
    assert [state_bytes(run_of(each), "float32") for each in drafts] == [120, 160]


def test_an_owner_is_told_that_the_rate_is_not_tuned_for_the_optimizer(site: Path) -> None:
    draft = parse_spec('name = "a"\ninner.optimizer = "my-diloco:momentum"', "")
    assert with_defaults(draft).inner.optimizer == "my-diloco:momentum"
    assert draft_warnings(draft) == [
        'the defaults are not tuned for "my-diloco:momentum"; set inner.learning_rate'
    ]


def test_a_spec_is_checked_without_importing_the_package(site: Path) -> None:
    assert spec_from_bytes(signed_with("sync.wire", "my-diloco:sign")).sync.wire == "my-diloco:sign"
    assert not sys.modules.keys() & MODULES


@pytest.mark.parametrize("key", KEYS)
def test_a_member_and_an_owner_without_the_package_are_told_its_name(key: str) -> None:
    words = f"{key}: needs the package my-diloco, which is not installed"
    with pytest.raises(PeerError, match=words):
        spec_from_bytes(signed_with(key, "my-diloco:part"))
    with pytest.raises(UserError, match=words):
        parse_spec(f'name = "a"\n{key} = "my-diloco:part"', "run.toml")


@pytest.mark.parametrize(
    "name",
    [
        "my_sign:SIGN",  # a module on the path
        "my-diloco:median",  # of another group
        "my-diloco:my_sign:SIGN",
        "my-diloco:sign\n",
        "pytest:pytest",  # a console script
        "compress.sparse:SPARSE",
        "../my-diloco:sign",
        ":sign",
        "sign",
    ],
)
def test_a_peer_can_name_only_an_entry_point_of_the_right_group(site: Path, name: str) -> None:
    with pytest.raises(PeerError, match=r"sync\.wire: "):
        spec_from_bytes(signed_with("sync.wire", name))
    with pytest.raises(KeyError):
        registry.CODECS[name]
    assert not sys.modules.keys() & MODULES


@pytest.mark.slow
@pytest.mark.exhaustive
def test_the_environment_works_in_a_fork(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "p2pdiloco", tmp_path / "p2pdiloco")
    for source, line, spec in FORKED:
        write_example(tmp_path, [source], spec)
        file, table = tmp_path / "p2pdiloco" / "registry.py", line[: line.index("[") + 1]
        file.write_text(file.read_text().replace(f"\n{table}", f"\n{line}{table}", 1))
    subprocess.run(
        [sys.executable, Path(__file__).with_name("use_extensions.py")],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])},
        check=True,
    )
