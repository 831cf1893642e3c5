"""The members that a spec and its tables had in earlier releases, and that no rename provides.

`p2pdiloco/_compat.py` adds them to the classes. Our code asks `versions.py` instead.
"""

from p2pdiloco.protocol.wire import PROTOCOL_VERSION_MIN
from p2pdiloco.spec.genesis import GenesisSpec
from p2pdiloco.spec.sync import SyncSpec
from p2pdiloco.spec.versions import (
    COMMON_START_PROTOCOL_VERSION,
    Run,
    has_inner_key_of_protocol_6,
    has_key_of_protocol_3,
    has_key_of_protocol_8,
    protocol_for_training,
    protocol_to_sign,
)


def _has_newer_rules(self: SyncSpec) -> bool:
    """Whether the rounds follow later rules than those of 0.3."""
    return self.rules != "0.3"


def _needs_protocol_8(self: Run) -> bool:
    """Whether the draft has later rules than those of 0.3, or a key of protocol 8."""
    return _has_newer_rules(self.sync) or has_key_of_protocol_8(self)


def _rounds_protocol_version(self: Run) -> int:
    """The protocol that training needs if that is 8 or later, and otherwise 1."""
    version = protocol_for_training(self)
    return version if version >= COMMON_START_PROTOCOL_VERSION else PROTOCOL_VERSION_MIN


def protocol_version_with(self: Run, genesis: GenesisSpec) -> int:
    """Returns the lowest protocol version that the draft needs once it has this genesis."""
    return protocol_to_sign(self, genesis)


has_newer_rules = property(_has_newer_rules)
needs_protocol_3 = property(has_key_of_protocol_3)
needs_protocol_8 = property(_needs_protocol_8)
rounds_protocol_version = property(_rounds_protocol_version)
steers_learners = property(has_inner_key_of_protocol_6)
