"""The members that `RunSpec` had in earlier releases, and that no rename can provide.

`p2pdiloco/_compat.py` adds them to the class. Our code asks `versions.py` instead.
"""

from p2pdiloco.protocol.wire import PROTOCOL_VERSION_MIN
from p2pdiloco.spec.genesis import GenesisSpec
from p2pdiloco.spec.versions import (
    COMMON_START_PROTOCOL_VERSION,
    Run,
    has_inner_key_of_protocol_6,
    has_key_of_protocol_3,
    protocol_for_training,
    protocol_to_sign,
)


def _rounds_protocol_version(self: Run) -> int:
    """The protocol that training needs if that is 8 or later, and otherwise 1."""
    version = protocol_for_training(self)
    return version if version >= COMMON_START_PROTOCOL_VERSION else PROTOCOL_VERSION_MIN


def protocol_version_with(self: Run, genesis: GenesisSpec) -> int:
    """Returns the lowest protocol version that the draft needs once it has this genesis."""
    return protocol_to_sign(self, genesis)


needs_protocol_3 = property(has_key_of_protocol_3)
rounds_protocol_version = property(_rounds_protocol_version)
steers_learners = property(has_inner_key_of_protocol_6)
