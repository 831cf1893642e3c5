"""From a node's directory to a checkpoint that plain transformers loads, and text from it."""

import os
import shutil
import subprocess
import time
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors import SafetensorError
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedModel

from p2pdiloco import decode
from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer, save_tokenizer
from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.models.presets import build_model
from p2pdiloco.optim.fragment_state import FragmentState, payload_digest, unpack_state
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import norm
from p2pdiloco.optim.replica import replica_of
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Contributor, Record
from p2pdiloco.spec import RunSpec, SyncSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import (
    EvaluatedModel,
    best_path,
    write_best,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import EvaluationHistory
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest
from p2pdiloco_daemon.storage.files import write_json
from p2pdiloco_daemon.storage.genesis_states import genesis_path
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.system.processes.command import cli_command
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint
from p2pdiloco_daemon.workflows.export.generate import Sampler
from p2pdiloco_daemon.workflows.export.saved_models import newest_states

PROMPT = "In the beginning; Grüße, 日本\n"
MERGED = 2
SHORT_PERIOD = 8


@dataclass(frozen=True)
class Node:
    """A directory as a node leaves it: genesis of all fragments, one merge of fragment 2 after."""

    directory: Path
    spec: RunSpec
    states: tuple[FragmentState, ...]
    record: Record
    payload: bytes

    @property
    def anchors(self) -> list[np.ndarray]:
        return [state.anchor for state in self.states]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Node:
    draft, directory = RunSpec(name="test", seed=7), tmp_path_factory.mktemp("node")
    owner = Identity.generate()
    spec = draft.with_genesis(
        try_draft(CheckRequest(draft=draft, directory=tmp_path_factory.getbasetemp())).genesis
    )
    spec_bytes = canonical_bytes(spec)
    signed = SignedSpec(spec_bytes, owner.public_key, owner.sign(bytes_to_sign(spec_bytes)))
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{owner.peer_id}"
    invite = make_invite(owner, signed.run_id, [address], time.time() + 60, Identity.generate())
    open_directory(directory, invite).keep_spec(signed)
    built = RunFiles.in_directory(tmp_path_factory.getbasetemp())
    shutil.copytree(built.root, RunFiles.in_directory(directory).root)
    states = genesis_states(spec, tmp_path_factory.getbasetemp())
    payload, merged = merge_once(spec, states[MERGED])
    record = record_of(signed.run_id, payload, merged, states[MERGED])
    with Store(directory, len(states)) as store:
        for state in states:
            store.save_snapshot(state, None)
        store.save_merge(MERGED, 1, payload, record.pack())
    return Node(directory, spec, (*states[:MERGED], merged, *states[MERGED + 1 :]), record, payload)


def genesis_states(spec: RunSpec, directory: Path) -> list[FragmentState]:
    assert spec.genesis
    return [
        unpack_state(genesis_path(directory, p.index).read_bytes(), p.index, p.size, digest)
        for p, digest in zip(fragments_of(spec), spec.genesis.state_digests, strict=True)
    ]


def merge_once(spec: RunSpec, state: FragmentState) -> tuple[bytes, FragmentState]:
    replica = replica_of(spec, fragments_of(spec))
    replica.put(state)
    noise = np.random.default_rng(0).normal(0, 0.01, state.anchor.size).astype(np.float32)
    payload = replica.encode_outer_gradient(state.fragment, 0, state.anchor + noise)
    return payload, replica.apply(state.fragment, 1, payload, SHORT_PERIOD)


def record_of(run_id: str, payload: bytes, after: FragmentState, before: FragmentState) -> Record:
    peer = PeerId(Identity.generate().peer_id)
    return Record(
        run_id=run_id,
        fragment=after.fragment,
        version=1,
        parent=before.digest,
        payload_digest=payload_digest(payload),
        payload_bytes=len(payload),
        state_digest=after.digest,
        contributors=(Contributor(peer, 100, SHORT_PERIOD),),
        refused=(),
        term=0,
        attempt=0,
        tokens_total=100,
        reason="all have answered",
        synchronizer=peer,
        norm=norm(decode(payload, before.anchor.size, SyncSpec().wire)),
    )


@pytest.fixture(scope="module")
def exported(node: Node, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Written while the daemon of the node has its directory."""
    directory = tmp_path_factory.mktemp("export") / "model"
    with Store(node.directory, len(node.states)):
        export_checkpoint(node.directory, directory)
    return directory


@pytest.mark.slow
def test_a_short_period_of_a_paced_run_is_replayed_as_the_node_applied_it(
    node: Node, tmp_path: Path
) -> None:
    spec = node.spec.model_copy(update={"sync": SyncSpec(pacing="random", slack_steps=4)})
    payload, merged = merge_once(spec, node.states[0])
    record = record_of(node.record.run_id, payload, merged, node.states[0])
    with Store(tmp_path, 1) as store:
        store.save_snapshot(node.states[0], None)
        store.save_merge(0, 1, payload, record.pack())
    assert newest_states(spec, fragments_of(spec)[:1], tmp_path)[0].digest == merged.digest


@pytest.mark.slow
def test_who_may_read_the_config_may_read_the_weights(exported: Path) -> None:
    assert len({path.stat().st_mode for path in exported.iterdir()}) == 1


@pytest.mark.slow
def test_plain_transformers_loads_the_same_model(node: Node, exported: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(exported).eval()
    ours = build_model(node.spec.model, seed=0, sequence_length=128).eval()
    tensors = dict(ours.named_parameters())
    for fragment, anchor in zip(fragments_of(node.spec), node.anchors, strict=True):
        for slot in fragment.slots:
            tensors[slot.name].data = torch.tensor(anchor[slot.span]).view(slot.shape)
    tokens = torch.randint(256, (2, 64), generator=torch.Generator().manual_seed(0))
    with torch.no_grad():
        logits, expected = model(tokens).logits, ours(tokens).logits
    assert torch.equal(logits, expected)
    assert model.dtype == torch.float32


@pytest.mark.slow
def test_the_byte_tokenizer_gives_the_bytes(exported: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(exported)
    every_character = "".join(map(chr, range(1, 0x500))) + PROMPT + " the  end ."
    for text in (PROMPT, every_character, "  a b", "\n\n\t"):
        ids = tokenizer(text)["input_ids"]
        assert ids == list(text.encode())
        assert tokenizer.decode(ids) == text
    assert (len(tokenizer), tokenizer.model_max_length) == (256, 128)


@pytest.mark.slow
def test_it_generates_with_plain_transformers(exported: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(exported)
    tokenizer = AutoTokenizer.from_pretrained(exported)
    inputs = tokenizer(PROMPT, return_tensors="pt")
    tokens = model.generate(**inputs, max_new_tokens=4, do_sample=False, pad_token_id=0)
    assert tokens.shape == (1, len(PROMPT.encode()) + 4)


@pytest.mark.slow
def test_the_newest_anchors_have_the_merges_after_the_snapshots(node: Node) -> None:
    states = newest_states(node.spec, fragments_of(node.spec), node.directory)
    anchors = [state.anchor for state in states]
    for anchor, expected in zip(anchors, node.anchors, strict=True):
        np.testing.assert_array_equal(anchor, expected)


@pytest.mark.slow
@pytest.mark.parametrize("offset", [0, 1])
def test_the_bootstrap_peer_s_score_is_taken_only_for_the_same_weights(
    node: Node, tmp_path: Path, offset: int
) -> None:
    first = shutil.copytree(node.directory, tmp_path / "first")
    best_path(first).parent.mkdir(exist_ok=True)
    scored = EvaluatedModel(versions=(), digests=(), tokens=1, loss=123.4567)
    write_best(first, scored, [anchor + offset for anchor in node.anchors])
    export_checkpoint(first, tmp_path / "model")
    assert ("123.4567" in (tmp_path / "model" / "README.md").read_text()) == (offset == 0)


@pytest.mark.slow
@pytest.mark.parametrize("other", [{}, {"is_average": True}, {"digests": ("0" * 64,)}], ids=str)
def test_the_bootstrap_peer_s_last_score_is_taken_only_for_the_same_state(
    node: Node, tmp_path: Path, other: dict[str, object]
) -> None:
    first = shutil.copytree(node.directory, tmp_path / "first")
    best_path(first).parent.mkdir(exist_ok=True)
    digests = tuple(state.digest for state in node.states)
    scored = EvaluatedModel(versions=(), digests=digests, tokens=1, loss=123.4567, precision="4bit")
    scores = EvaluationHistory(newest=scored.model_copy(update=other))
    write_json(best_path(first).with_name("scores.json"), scores)
    exported = export_checkpoint(first, tmp_path / "model", evaluates=False)
    taken = "123.4567 nats per token, on a fixed sample, in 4bit"
    assert exported.held_out == ("not measured" if other else taken)


@pytest.mark.slow
def test_a_merge_that_leads_elsewhere_is_told(node: Node, tmp_path: Path) -> None:
    damaged = shutil.copytree(node.directory, tmp_path / "damaged")
    wrong = replace(node.record, state_digest="0" * 64)
    with Store(damaged, len(node.states)) as store:
        store.save_merge(MERGED, 1, node.payload, wrong.pack())
    with pytest.raises(
        StoreError, match=r"merge 1 of fragment 2 on disk gives .* expected 00000000"
    ):
        newest_states(node.spec, fragments_of(node.spec), damaged)


@pytest.mark.exhaustive
def test_samples_follow_from_the_seed_and_go_beyond_the_trained_length(exported: Path) -> None:
    first = Sampler(exported, num_tokens=200, seed=1).continue_text(PROMPT)
    assert first == Sampler(exported, num_tokens=200, seed=1).continue_text(PROMPT)
    assert first != Sampler(exported, num_tokens=200, seed=2).continue_text(PROMPT)
    assert len(first) > 0


@pytest.mark.exhaustive
def test_a_command_leaves_no_temporary_file(exported: Path, tmp_path: Path) -> None:
    place = tmp_path / "temporary"
    place.mkdir()
    kept = {k: v for k, v in os.environ.items() if k != "TORCHINDUCTOR_CACHE_DIR"}
    subprocess.run(
        cli_command("sample", str(exported)),
        env={**kept, "TMPDIR": str(place)},
        stdout=subprocess.DEVNULL,
        check=True,
    )
    assert not list(place.iterdir())


@pytest.mark.slow
def test_weights_that_are_cut_short_are_told(exported: Path, tmp_path: Path) -> None:
    damaged = shutil.copytree(exported, tmp_path / "damaged")
    os.truncate(damaged / "model.safetensors", 1000)
    with pytest.raises(UserError, match=r"damaged cannot be loaded: .*; export it again"):
        Sampler(damaged, num_tokens=1, seed=0).continue_text(PROMPT)


@pytest.mark.slow
def test_a_place_that_is_taken_is_left_alone(node: Node, tmp_path: Path) -> None:
    (tmp_path / "diary.txt").write_text("mine")
    with pytest.raises(UserError, match="not empty"):
        export_checkpoint(node.directory, tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["diary.txt"]


@pytest.mark.slow
def test_an_empty_directory_is_filled_and_its_neighbours_are_kept(
    node: Node, tmp_path: Path
) -> None:
    target, own = tmp_path / "model", tmp_path / "model.tmp"
    target.mkdir()
    own.mkdir()
    (own / "thesis").write_bytes(b"x")
    export_checkpoint(node.directory, target)
    assert sorted(tmp_path.iterdir()) == [target, own]
    assert (own / "thesis").read_bytes() == b"x"


@pytest.mark.slow
def test_what_is_missing_is_told(node: Node, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="has not joined a run yet"):
        export_checkpoint(tmp_path, tmp_path / "out")
    with pytest.raises(UserError, match="fragment 0 of the model yet"):
        newest_states(node.spec, fragments_of(node.spec), tmp_path)


@pytest.mark.slow
def test_a_full_disk_is_told_and_nothing_is_left(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Weights are written by safetensors, whose errors are no OSError."""

    def fail(_model: object, directory: Path) -> None:
        (directory / "config.json").write_text("{}")
        raise SafetensorError("I/O error: No space left on device")

    monkeypatch.setattr(PreTrainedModel, "save_pretrained", fail)
    with pytest.raises(UserError, match="cannot be written: I/O error: No space left"):
        export_checkpoint(node.directory, tmp_path / "model")
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_an_export_from_a_full_disk_says_that_it_may_be_stale(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    usage = shutil.disk_usage(tmp_path)
    full = {node.directory: usage._replace(free=0)}
    monkeypatch.setattr(shutil, "disk_usage", lambda path: full.get(path, usage))
    assert main(["export", str(tmp_path / "model"), "--from", str(node.directory)]) == 0
    said = capsys.readouterr()
    assert "fragment versions: 0, 0, 1, 0, 0, 0\nthis is the model that the node saved" in said.out
    assert f"the disk of {node.directory} is full" in said.err


@pytest.mark.slow
def test_a_run_without_an_adapter_exports_none(node: Node, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="has no adapter"):
        export_checkpoint(node.directory, tmp_path / "model", adapter_only=True)


@pytest.mark.slow
def test_an_existing_directory_stays_the_same_one(node: Node, tmp_path: Path) -> None:
    """A mount point cannot be replaced."""
    inode = tmp_path.stat().st_ino
    export_checkpoint(node.directory, tmp_path)
    assert tmp_path.stat().st_ino == inode
    assert (tmp_path / "model.safetensors").exists()


def test_a_tokenizer_that_cannot_be_written_is_an_error_of_the_disk(tmp_path: Path) -> None:
    (tmp_path / "tokenizer.json").mkdir()
    with pytest.raises(OSError, match="directory"):
        save_tokenizer(byte_tokenizer(), tmp_path)
