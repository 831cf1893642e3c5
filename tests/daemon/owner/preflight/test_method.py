"""`check` names the strategy, the codecs that it uses, and what gossip goes without."""

import pytest

from p2pdiloco.spec import RunSpec, SyncSpec
from p2pdiloco_daemon.owner.preflight.report import _method_lines, method_of


def told(**sync: object) -> str:
    return "\n".join(_method_lines(method_of(RunSpec(name="a", sync=SyncSpec(**sync)))))


@pytest.mark.parametrize("strategy", ["quorum", "diloco"])
def test_a_run_that_merges_has_one_codec_and_a_rule(strategy: str) -> None:
    words = told(strategy=strategy, num_fragments=1)
    assert f"strategy {strategy}" in words and "codec int8, merge rda" in words
    assert "mix" not in words and "rollback" not in words


def test_plain_gossip_names_neither_a_codec_nor_a_rule_that_it_does_not_use() -> None:
    words = told(strategy="gossip", mix_wire="sparse", keep_in_flight=0.5)
    assert "strategy gossip" in words and "(hypercube), codec sparse" in words
    assert "no robust merges and no `rollback`" in words
    assert not any(unused in words for unused in ("int8", "rda", "in flight"))


@pytest.mark.parametrize(("strategy", "mix"), [("factored", "ring"), ("gossip", "GlobalM1LocalM2")])
def test_gossip_that_also_mixes_outer_gradients_names_both_codecs(strategy: str, mix: str) -> None:
    words = told(strategy=strategy, mix=mix, mix_wire="bf16")
    assert "codec bf16" in words and "outer gradients: codec int8, merge rda" in words
    assert "`rollback`" in words
