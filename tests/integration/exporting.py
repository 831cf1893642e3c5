"""The directory of a member who got a run from its peers, and exports from it."""

import json
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from measured_passes import remembered_passes
from safetensors.torch import load_file
from torch import Tensor

from p2pdiloco.optim.fragment_state import unpack_state
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, listed
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco.tasks import open_task
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.module_run import build_module_run
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors, genesis_path
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.store import Store


class Member:
    """It has the first states and the files of the manifest, and nothing else of the owner's."""

    def __init__(self, draft: RunSpec, root: Path) -> None:
        self.root, self.directory, first = root, root / "member", root / "first"
        inputs = Inputs(draft, root)
        first.mkdir()
        if draft.model.module:
            self.spec = draft.with_genesis(build_module_run(draft, root, first)[0])
        else:
            with remembered_passes():
                self.spec = build_run(inputs, first, is_kept=True).spec
        self.warnings = inputs.warnings
        self.anchors = [np.array(anchor) for anchor in genesis_anchors(first, self.spec)]
        self._join(first)
        self.task = open_task(self.spec, RunFiles.in_directory(self.directory))
        shutil.rmtree(first)

    def train(self, deviation: float = 0.01) -> None:
        rng = np.random.default_rng(0)
        for anchor in self.anchors:
            anchor += rng.normal(0, deviation, anchor.size).astype(np.float32)

    def export(self, name: str = "out", **options: Any) -> Path:
        (folder := self.root / name).mkdir()
        self.warnings = self.task.export(self.anchors, folder, **options)
        return folder

    def _join(self, first: Path) -> None:
        owner, spec_bytes = Identity.generate(), canonical_bytes(self.spec)
        signed = SignedSpec(spec_bytes, owner.public_key, owner.sign(bytes_to_sign(spec_bytes)))
        address = f"/ip4/127.0.0.1/tcp/1/p2p/{owner.peer_id}"
        invite = make_invite(
            owner, signed.run_id, [address], time.time() + 600, Identity.generate()
        )
        open_directory(self.directory, invite).keep_spec(signed)
        for file in listed(self.spec):
            target = RunFiles.in_directory(self.directory).root / file.name
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(RunFiles.in_directory(first).root / file.name, target)
        with Store(self.directory, len(self.anchors)) as store:
            for p, digest in zip(
                fragments_of(self.spec), self.spec.genesis.state_digests, strict=True
            ):
                packed = genesis_path(first, p.index).read_bytes()
                store.save_snapshot(unpack_state(packed, p.index, p.size, digest), None)


def tensors_in(folder: Path) -> dict[tuple[str, str], Tensor]:
    """By file and name."""
    files = {path.name: load_file(path) for path in folder.glob("model*.safetensors")}
    return {(file, name): each.clone() for file in files for name, each in files[file].items()}


def small_files(folder: Path) -> dict[str, bytes]:
    paths = (path for path in folder.rglob("*") if path.is_file())
    return {
        path.relative_to(folder).as_posix(): path.read_bytes()
        for path in paths
        if ".safetensors" not in path.name
    }


def json_in(path: Path) -> dict[str, Any]:
    return json.loads(path.read_bytes())


def edit_json(path: Path, change: Callable[[dict[str, Any]], object]) -> None:
    change(table := json_in(path))
    path.write_text(json.dumps(table))


def as_of_transformers_4(folder: Path) -> Path:
    """Gives a tiny Llama the older keys, and the other files that published checkpoints have."""

    def older(config: dict[str, Any]) -> None:
        del config["rope_parameters"]
        config["torch_dtype"] = config.pop("dtype")
        config |= {"rope_theta": 5e5, "rope_scaling": {"rope_type": "linear", "factor": 2.0}}

    edit_json(folder / "config.json", older)
    template = (folder / "chat_template.jinja").read_text()
    (folder / "chat_template.jinja").unlink()
    edit_json(folder / "tokenizer_config.json", lambda t: t.update(chat_template=template))
    (folder / "generation_config.json").write_text('{"eos_token_id": [0, 2], "top_k": 7}')
    (folder / "LICENSE").write_text("Use it well.")
    (folder / "README.md").write_text("---\nlicense: mit\n---\nThe base.\n")
    (folder / "processor_config.json").write_text("{}")
    return folder
