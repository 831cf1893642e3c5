"""A run outlives a release: specs that earlier versions signed keep their meaning."""

import json
from pathlib import Path

import pytest

from p2pdiloco.errors import PeerError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec.signed import SignedSpec, canonical_bytes, spec_from_bytes
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_bootstrap.membership.identity import verify_with_key

RELEASED = sorted((Path(__file__).parents[2] / "fixtures").glob("*/*.spec"))
pytestmark = pytest.mark.parametrize(
    "path", RELEASED, ids=lambda path: f"{path.parent.name}/{path.stem}"
)


def signed_in(path: Path) -> SignedSpec:
    return SignedSpec.unpack(path.read_bytes(), verify_with_key)


def compact(values: object) -> bytes:
    return json.dumps(values, sort_keys=True, separators=(",", ":")).encode()


def test_the_same_draft_is_signed_as_the_same_bytes(path: Path) -> None:
    """So no default has changed, and old nodes can join a new run that uses nothing new."""
    signed = signed_in(path)
    assert signed.spec.genesis
    draft = read_spec_file(path.with_suffix(".toml"))
    if path.parent.name != "0.1.0":  # It had no recipes.
        draft = with_defaults(draft.model_copy(update={"defaults": path.parent.name[:3]}))
    assert canonical_bytes(draft.with_genesis(signed.spec.genesis)) == signed.spec_bytes


def test_a_missing_key_has_its_default(path: Path) -> None:
    signed = signed_in(path)
    values = json.loads(signed.spec_bytes)
    del values["sync"]["pacing"], values["seed"], values["limits"]
    assert spec_from_bytes(compact(values)) == signed.spec


def test_an_unknown_key_is_refused_with_the_version_that_knows_it(path: Path) -> None:
    values = json.loads(signed_in(path).spec_bytes)
    values["sync"]["telepathy"] = True
    values["genesis"]["manifest"] = {"versions": {"p2pdiloco": "7.0.0"}}
    with pytest.raises(PeerError, match=r"(?s)sync\.telepathy: unknown key.*p2pdiloco 7\.0\.0"):
        spec_from_bytes(compact(values))
