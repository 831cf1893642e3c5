"""Names the files that a bootstrap peer has in addition to those of any node.

DIR/first-peer/members.json   the run and its members, for the owner's commands
DIR/first-peer/owner.json     the invites that were made, their relays, and where the owner's key is
DIR/first-peer/unsigned.json  the id of the membership, until the run is first served
DIR/first-peer/invite.key     the key of the invite that `bootstrap` prints
DIR/first-peer/relay-invite.key   the key of the invite for the relays of `--relay`
DIR/first-peer/issued.log     the orders that the owner's commands have signed
DIR/first-peer/tally.json     the tokens of each member in the merges so far
DIR/first-peer/scores.json    the held-out curve, and the answers to held-out prompts
DIR/first-peer/exported.json  where `train` has exported the final model
DIR/first-peer/skip-evaluation    the request of `finish --skip-evaluation`, until the peer takes it
DIR/first-peer/ollama.json    the request of `train --ollama`, until the model is in Ollama
DIR/first-peer/deadline.json  the deadline of `train --until`, and the amendments made for it
DIR/first-peer/learner-options.json   the options of `train` for its learner, such as --device
DIR/first-peer/best.model     the weights with the best evaluation result
DIR/first-peer/kept/          the states for a rollback, see `kept_states`
DIR/first-peer/tensorboard/   event files
"""

import logging
from pathlib import Path

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco_daemon.storage.ownership import OWNERS_FOLDER

HISTORY_FILE = f"{OWNERS_FOLDER}/scores.json"
MEMBERS_FILE = f"{OWNERS_FOLDER}/members.json"
SKIP_FILE = f"{OWNERS_FOLDER}/skip-evaluation"
OLLAMA_FILE = f"{OWNERS_FOLDER}/ollama.json"
DEADLINE_FILE = f"{OWNERS_FOLDER}/deadline.json"

logger = logging.getLogger(__name__)


class Outage:
    """A reusable context manager that suppresses disk errors, so that the peer keeps serving.

    Of several failures in a row, only the first is logged.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self._is_failing = False

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        is_disk_error = isinstance(error, OSError | P2PDilocoError)
        if is_disk_error and not self._is_failing:
            logger.warning("%s: %s", self._what, error)
        self._is_failing = is_disk_error
        return is_disk_error


def kept_folder(directory: Path) -> Path:
    return directory / OWNERS_FOLDER / "kept"
