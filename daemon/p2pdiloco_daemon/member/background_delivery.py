"""Starts the process that serves the final model after a node has finished without the owner.

That process is a new `join`, which runs `delivery.py` under a lease (`delivery_lease.py`).
"""

import logging
import os
import shlex
import time
from contextlib import suppress
from dataclasses import replace

from p2pdiloco_daemon.limits.record import ControlState
from p2pdiloco_daemon.member.delivery_lease import SERVE_HOURS, deadline_words, grant_lease
from p2pdiloco_daemon.member.handover import InheritedFds, detach, hand_over
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.storage.page_file import note_page

logger = logging.getLogger(__name__)


def start_background_delivery(
    options: JoinOptions, inherited: InheritedFds, state: ControlState
) -> None:
    """Hands over to a process that serves the final model for up to `--serve-hours`.

    Normally a detached process serves the model, so that this one can exit. A service's children
    end with the service, so there this process replaces itself instead. Under any other supervisor,
    or as process 1 of a container, nothing is started.
    """
    hours = SERVE_HOURS if options.serve_hours is None else options.serve_hours
    if hours == 0:
        return
    may_detach = options.supervisor_fd is None and os.getpid() != 1
    if not (may_detach or options.is_service):
        return
    directory = options.directory.absolute()
    until = time.time() + 3600 * hours
    successor_options = replace(options.for_successor(), serve_until=until)
    successor_argv = successor_options.to_argv()
    try:
        grant_lease(directory)
        if options.is_service:
            hand_over(inherited, state, successor_argv)  # This exec never returns.
        pid = detach(inherited, state, successor_argv)
    except OSError as error:
        logger.warning("the final model cannot be served in the background: %s", error)
        return
    note_page(directory, inherited.page.port, pid)
    with suppress(OSError):  # The terminal may be gone.
        print(
            f"process {pid} serves this model in the background, without learner or GPU, "
            "until the run's owner has the final model, or "
            f"for {hours:g} h ({deadline_words(until)}); "
            f"to stop it: p2pdiloco leave --dir {shlex.quote(str(directory))}",
            flush=True,
        )
