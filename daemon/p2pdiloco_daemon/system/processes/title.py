"""Takes invites and relay tickets out of the process list, which every account can read."""

import re
from collections.abc import Sequence

_SECRET = re.compile(r"p2pdiloco\W*(?:relay\W*)?(?::|%3A).*", re.IGNORECASE | re.DOTALL)
"""An invite or a ticket, however it was pasted or damaged, up to the end of its argument."""


def hide_secrets(command: Sequence[str]) -> None:
    """Lists this process as `command` without its secrets, if it has any.

    An invite that the shell has split must have been joined into one argument.
    """
    shown = [_SECRET.sub("(hidden)", word) for word in command]
    if shown == list(command):
        return
    import setproctitle  # imported late: most commands have no secret

    name = setproctitle.getthreadtitle()  # `top` and `killall` know the process by this name.
    # A path may have bytes that are not UTF-8, which a title cannot hold.
    setproctitle.setproctitle(" ".join(shown).encode(errors="backslashreplace").decode())
    setproctitle.setthreadtitle(name)
