"""Makes sure, before the large downloads, that a member can run the code that it has agreed to."""

import shutil
from contextlib import closing

from p2pdiloco.errors import UserError
from p2pdiloco.tasks.rl.environments import EnvironmentFailed
from p2pdiloco_daemon.rl.user_code.code_process import Code, CodeProcess


def require_loadable(code: Code) -> None:
    """Also removes the working directories that killed processes have left."""
    shutil.rmtree(code.scratch, ignore_errors=True)
    try:
        with closing(CodeProcess(code)) as process:
            process.start()
    except EnvironmentFailed as error:
        raise UserError(
            f"the run's code does not start on this machine: {error}; if it needs a package, "
            "install the version that the owner has, and join again"
        ) from error
