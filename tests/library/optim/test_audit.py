"""An audit finds a false merge, and passes a right one that another machine has computed."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from p2pdiloco.compress import codec, sparse
from p2pdiloco.compress.codec import EncodedVector, decode, encode
from p2pdiloco.compress.grid import GRID_WIRE
from p2pdiloco.optim import merge_rules
from p2pdiloco.optim import robust_merge as merging
from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco.optim.merge import norm
from p2pdiloco.optim.robust_merge import flaw_of_merge
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Contributor, Record
from p2pdiloco.registry import CODECS, MERGE_RULES

SIZE, DENSITY = 20_000, 1 / 16
FRAGMENT = Fragment(
    0, (TensorSlot("a", (5000,), 0, False), TensorSlot("b", (15_000,), 5000, False))
)
PARTS = tuple(Contributor(PeerId(str(m)), 10 * n, n) for m, n in enumerate((6, 6, 7, 600)))


def inputs_of(wire: str, seed: int = 0) -> list[bytes]:
    """The first is too long, and the last claims too many steps."""
    rng = np.random.default_rng(seed)
    return [encode(rng.standard_normal(SIZE, np.float32) * s, wire) for s in (0.1, *[0.01] * 3)]


def merged(inputs: list[bytes], rule: str, wire: str, limit: float = 0.0) -> tuple[Record, bytes]:
    deltas = [EncodedVector(each, SIZE, wire) for each in inputs]
    made = merging.robust_merge(deltas, PARTS, FRAGMENT, rule, wire, DENSITY, limit)
    record = Record("run", 0, 1, "", "", 1, "", PARTS, (), 0, 0, 0, "", PeerId("maker"))
    figures = {"norm": made.norm, "norm_limit": limit, "discounted": made.discounted}
    return replace(record, **figures), made.payload


@pytest.mark.parametrize("limit", [0.0, 0.3])
@pytest.mark.parametrize("wire", [*CODECS, GRID_WIRE])
@pytest.mark.parametrize("rule", list(MERGE_RULES))
def test_other_rounding_and_another_zstd_convict_nobody(
    rule: str, wire: str, limit: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The norms differ by a million times more than another order of summation explains."""
    for seed in range(3):
        inputs, error = inputs_of(wire, seed), 1 + (seed - 1) * 1e-9
        with monkeypatch.context() as other:
            other.setattr(codec, "_ZSTD_LEVEL", 9)
            for module, name, power in (
                (codec, "norm_of_parts", 1),
                (sparse, "sum_of_squares", 2),
                (merge_rules, "norm", 1),
            ):
                exact = getattr(module, name)
                other.setattr(module, name, lambda x, f=exact, error=error**power: f(x) * error)
            record, payload = merged(inputs, rule, wire, limit)
        assert flaw_of_merge(record, payload, inputs, FRAGMENT, rule, wire, DENSITY) is None


@pytest.mark.parametrize("factor", [-1, 0, 0.9, 1.1])
@pytest.mark.parametrize(
    ("rule", "wire"), [("senders", "sparse"), ("mean", GRID_WIRE), ("rda", "int8")]
)
def test_another_payload_is_false(rule: str, wire: str, factor: float) -> None:
    record, payload = merged(inputs := inputs_of(wire), rule, wire)
    payload = encode(decode(payload, SIZE, wire) * np.float32(factor), wire, DENSITY)
    record = replace(record, norm=norm(decode(payload, SIZE, wire)))
    flaw = flaw_of_merge(record, payload, inputs, FRAGMENT, rule, wire, DENSITY)
    assert flaw == "its payload is not the merge of its contributions"


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"record": {"discounted": 0}}, "counts tokens"),
        ({"record": {"norm": 1e-3}}, "another norm"),
        ({"payload": b"junk"}, "malformed"),
        ({"input": b"junk"}, "cannot be merged"),
        ({"input": encode(np.full(SIZE, 3e38, np.float32), "float32")}, "not the merge"),
    ],
    ids=["counts", "norm", "payload", "input", "huge input"],
)
def test_other_flaws_are_told(changes: dict[str, Any], words: str) -> None:
    record, payload = merged(inputs := inputs_of("float32"), "rda", "float32")
    record, payload = replace(record, **changes.get("record", {})), changes.get("payload", payload)
    inputs[0] = changes.get("input", inputs[0])
    assert words in flaw_of_merge(record, payload, inputs, FRAGMENT, "rda", "float32", DENSITY)


def test_no_merge_is_longer_than_every_replica_accepts() -> None:
    inputs = [encode(np.full(SIZE, 5, np.float32), "int8")] * 4
    assert merged(inputs, "mean", "int8")[0].norm <= merging.RMS_MAX * SIZE**0.5
