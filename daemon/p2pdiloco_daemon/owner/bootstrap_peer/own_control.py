"""Lets the owner's page pause, resume and limit the node that trains on the same machine."""

import asyncio
from collections.abc import Mapping
from pathlib import Path

import aiohttp
from pydantic import TypeAdapter

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.limits.controller import POLL_S
from p2pdiloco_daemon.limits.probe import LimitsProbe
from p2pdiloco_daemon.status.control import Control, request_headers
from p2pdiloco_daemon.storage.page_file import running_page

ANSWER_S = 25.0
"""The time in which the node must answer, which is less than the page waits."""

_CONTROL = TypeAdapter(Control)


class OwnControl:
    """Reads the pause and the limits of the node in `directory`, and passes requests on to it."""

    def __init__(self, directory: Path) -> None:
        self.control: Control | None = None
        """None while the node does not run."""
        self._directory = directory
        self._probe = LimitsProbe(directory)

    async def watch(self) -> None:
        """Keeps `control` current, until cancelled."""
        while True:
            self.control = await asyncio.to_thread(self._probe.control)
            await asyncio.sleep(POLL_S)

    async def act(self, action: str, fields: Mapping[str, object]) -> Control:
        """Posts the request to the node's page. Raises UserError if it is refused or lost."""
        page = await asyncio.to_thread(running_page, self._directory)
        if page is None or self.control is None:
            raise UserError("this machine's node is not running")
        try:
            async with aiohttp.request(
                "POST",
                f"{page.url}api/{action}",
                json=fields,
                headers=request_headers(page.token),
                timeout=aiohttp.ClientTimeout(ANSWER_S),
            ) as response:
                answer = await response.json()
        except (aiohttp.ClientError, TimeoutError) as error:
            raise UserError("this machine's node did not answer; try again in a moment") from error
        if not response.ok:
            raise UserError(answer["error"])
        self.control = _CONTROL.validate_python(answer)
        return self.control
