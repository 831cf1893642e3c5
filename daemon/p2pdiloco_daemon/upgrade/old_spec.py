"""Reads the signed spec that one of the releases 0.1.0 to 0.8.0 has stored.

No node can run such a spec. Commands only look at it: to find a run, to export its model, or to
sign its successor.
"""

import json
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from p2pdiloco.errors import PeerError, UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco.spec.toml import describe_errors
from p2pdiloco_bootstrap.membership.identity import verify_with_key
from p2pdiloco_daemon.storage.layout import SPEC_FILE
from p2pdiloco_daemon.upgrade.run_file import without_retired_keys

type Values = dict[str, Any]
"""A spec or a merge record as plain JSON or msgpack. Keys that had their default may be missing."""


@dataclass(frozen=True)
class OldSpec(SignedSpec):
    """A verified spec of an earlier protocol. Its run has founded its membership."""

    @cached_property
    def values(self) -> Values:
        values: Values = json.loads(self.spec_bytes)
        return values

    @cached_property
    def spec(self) -> RunSpec:
        """The run's settings in today's form. A run without a manifest gets an empty one."""
        empty: Values = {"task": "text", "files": [], "footprint": None, "versions": {}}
        return todays_form(self.values | {"genesis": {"manifest": empty} | self.values["genesis"]})


def read_old_spec(directory: Path) -> OldSpec | None:
    """Returns the directory's spec if it is of an earlier protocol and intact, and else None."""
    try:
        signed = OldSpec.unpack_envelope((directory / SPEC_FILE).read_bytes(), verify_with_key)
    except OSError, PeerError:  # The code that opens the directory reports the damage.
        return None
    return signed if signed.is_outdated else None


def todays_form(values: Values) -> RunSpec:
    """Returns the values of an old spec as a spec of today, without the keys that have gone."""
    kept, _ = without_retired_keys(values)
    try:
        return RunSpec.model_validate_json(json.dumps(kept))
    except ValidationError as error:
        raise UserError(describe_errors(error, f"the stored run {values['name']}")) from error
