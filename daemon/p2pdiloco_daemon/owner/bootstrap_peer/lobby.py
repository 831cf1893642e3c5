"""What the owner's node serves until the run is signed: the notice of the draft, and the base."""

import asyncio
from pathlib import Path

from aiohttp import web

from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco_bootstrap.http.peer_api import MESSAGE_BYTES_MAX, add_files
from p2pdiloco_bootstrap.libp2p.transport.serving import (
    Traffic,
    new_application,
    send_body,
)
from p2pdiloco_bootstrap.membership.draft_notice import NOTICE_PATH, POLL_S, DraftNotice
from p2pdiloco_bootstrap.membership.identity import Identity

FAREWELL_S = 4 * POLL_S
"""How long the notice of a failed check is served, so that every member who waits gets it."""


class Lobby:
    """Serves the members who have joined early. It has no route to the run's data."""

    def __init__(self, owner: Identity, membership_id: str, directory: Path) -> None:
        self._owner = owner
        self._membership_id = membership_id
        self._root = RunFiles.in_directory(directory).root
        self._notice = DraftNotice().signed(owner, membership_id)
        self._files: dict[str, Path] = {}
        self._was_asked = False

    def application(self, traffic: Traffic) -> web.Application:
        async def notice(request: web.Request) -> web.StreamResponse:
            self._was_asked = True
            return await send_body(request, self._notice, "draft", traffic)

        app = new_application(MESSAGE_BYTES_MAX)
        app.router.add_get(NOTICE_PATH, notice)
        add_files(app, self._files, traffic)
        return app

    async def name_base(self, base: BaseFiles) -> None:
        """Tells the members of the base, and serves each of its files once that is on disk."""
        self._notice = DraftNotice(base=base).signed(self._owner, self._membership_id)
        self._files.update({file.sha256: self._root / file.name for file in base.files})

    async def tell_of_failure(self) -> None:
        """Tells the members that the check has failed, and gives them the time to ask."""
        self._notice = DraftNotice(has_failed=True).signed(self._owner, self._membership_id)
        if self._was_asked:
            await asyncio.sleep(FAREWELL_S)
