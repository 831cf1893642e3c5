"""Turns the error messages on p2pd's control socket into typed exceptions."""

import re
from collections.abc import Mapping

_FAILED_ADDRESS = re.compile(r"\* \[([^\]]+)\] (.+)")


class DialError(ConnectionError):
    """No address of a peer has led to a connection."""

    def __init__(self, message: str, reasons: Mapping[str, str | None]) -> None:
        super().__init__(message)
        self.reasons = reasons
        """Why each address has failed.

        The reason is None if p2pd has skipped the address, because it had failed shortly before.
        """


class WrongPeerError(DialError):
    """A peer other than the dialed one answers at an address."""


class UnsupportedProtocolError(ConnectionError):
    """The peer is connected, but speaks none of the protocols that were asked for."""


def error_of(message: str) -> ConnectionError:
    reasons = {
        address: None if reason == "dial backoff" else reason
        for address, reason in _FAILED_ADDRESS.findall(message)
    }
    if "peer id mismatch" in message:
        return WrongPeerError(message, reasons)
    if reasons or "failed to dial" in message:
        return DialError(message, reasons)
    if "not supported" in message:
        return UnsupportedProtocolError(message)
    return ConnectionError(message)


def combined(*errors: OSError) -> ConnectionError:
    """Returns one error for several dials of a peer. A later reason for an address prevails."""
    message = "\n".join(map(str, errors)).rstrip()
    dial_errors = [error for error in errors if isinstance(error, DialError)]
    if not dial_errors:
        return ConnectionError(message)
    reasons: dict[str, str | None] = {}
    for error in dial_errors:
        reasons.update(error.reasons)
    return DialError(message, reasons)


def reasons_of(error: BaseException) -> Mapping[str, str | None]:
    """Returns `DialError.reasons`, which are empty for any other error."""
    return error.reasons if isinstance(error, DialError) else {}


def is_failed_dial(error: BaseException | None) -> bool:
    """Whether the error, or one that has caused it, is a DialError."""
    return error is not None and (isinstance(error, DialError) or is_failed_dial(error.__cause__))
