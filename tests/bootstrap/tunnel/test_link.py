"""A link reports the path that carries its traffic."""

from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("iroh")

from p2pdiloco_bootstrap.tunnel.links import path_in_use


def path(sent_bytes: int, *, is_selected: bool = False) -> Any:
    return SimpleNamespace(is_selected=is_selected, stats=SimpleNamespace(udp_tx_bytes=sent_bytes))


def test_the_selected_path_is_in_use_however_much_another_has_sent() -> None:
    selected = path(0, is_selected=True)
    assert path_in_use([path(9000), selected]) is selected


def test_without_a_selected_path_the_busiest_is_in_use() -> None:
    busiest = path(9000)
    assert path_in_use([path(10), busiest, path(20)]) is busiest


def test_a_connection_may_have_no_path() -> None:
    assert path_in_use([]) is None
