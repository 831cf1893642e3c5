"""What we rely on in iroh's package holds. No endpoint is bound here: it would ask the router."""

from typing import Any

import pytest

from p2pdiloco_bootstrap.membership.relay_urls import PUBLIC_RELAYS, relay_url
from p2pdiloco_bootstrap.tunnel.supervisor import _as_in_iroh

iroh: Any = pytest.importorskip("iroh")
binding: Any = pytest.importorskip("p2pdiloco_bootstrap.tunnel.binding")


def test_our_list_of_public_relays_is_that_of_the_pinned_release() -> None:
    theirs = iroh.RelayMode.default_mode().relay_map()
    assert sorted(theirs.urls()) == sorted(PUBLIC_RELAYS)
    for url in PUBLIC_RELAYS:
        assert binding.relay_config(url).quic_port == theirs.get(url).quic_port


@pytest.mark.parametrize(
    "text", [*PUBLIC_RELAYS, "https://A.example:443", "http://a.example:080", "http://[0:0::1]:81"]
)
def test_a_relay_is_known_by_the_url_that_iroh_reports(text: str) -> None:
    url = relay_url(text)
    assert iroh.RelayMap.from_urls([url]).urls() == [_as_in_iroh(url)]


def test_bytes_are_handed_to_iroh_without_a_loop_over_them() -> None:
    class NotIterable(bytes):
        def __iter__(self) -> Any:
            raise AssertionError("the binding copies byte by byte, at 150 ms per MB")

    key = NotIterable(range(32))
    assert iroh.SecretKey.from_bytes(key).to_bytes() == key
