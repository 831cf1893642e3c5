"""The messages of p2pd get their types once, and keep them when dials are combined."""

import pytest

from p2pdiloco_bootstrap.libp2p.p2pd.control import (
    DialError,
    UnsupportedProtocolError,
    WrongPeerError,
    combined,
    error_of,
    reasons_of,
)

ADDRESS = "/ip6/2001:db8::1/tcp/8600"
DIAL = f"failed to dial: failed to dial ann: all dials failed\n  * [{ADDRESS}] "


@pytest.mark.parametrize(
    ("message", "kind"),
    [
        ("failed to negotiate protocol: protocols not supported: [/a]", UnsupportedProtocolError),
        (f"{DIAL}socket: address family not supported by protocol", DialError),
        (f"{DIAL}failed to negotiate security protocol: peer id mismatch: a, b", WrongPeerError),
        ("failed to dial: failed to dial ann: no addresses", DialError),
        ("stream reset", ConnectionError),
    ],
)
def test_a_message_gets_its_type_and_keeps_its_text(
    message: str, kind: type[ConnectionError]
) -> None:
    error = error_of(message)
    assert type(error) is kind
    assert str(error) == message


def test_the_reason_of_a_real_try_replaces_a_backoff() -> None:
    skipped = error_of(f"{DIAL}dial backoff")
    refused = error_of(f"{DIAL}connection refused")
    assert reasons_of(skipped) == {ADDRESS: None}
    assert reasons_of(combined(skipped, refused)) == {ADDRESS: "connection refused"}


def test_dials_that_only_time_out_keep_their_text() -> None:
    error = combined(ConnectionError("no answer within 8 s"), TimeoutError())
    assert type(error) is ConnectionError
    assert str(error) == "no answer within 8 s"
