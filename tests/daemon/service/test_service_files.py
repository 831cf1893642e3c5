"""The unit and the agent say exactly what was meant, whatever the paths."""

import os
import plistlib
import re
import shlex
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from p2pdiloco_daemon.service.job import ROLES, Job, ServiceManager, kept_environment
from p2pdiloco_daemon.service.launchd import Launchd
from p2pdiloco_daemon.service.systemd import UNIT, Systemd

ODD = 'it\'s 100%h "ü" $HOME ${X} ; <a&b> -- \\n\\'
JOB = Job(Path("/", ODD, "python"), Path("/notes"), Path("/", ODD), (f"--base=/{ODD}", "--stay"))


@pytest.mark.parametrize("manager", [Systemd(), Launchd()], ids=["systemd", "launchd"])
def test_only_our_own_files_are_recognised(manager: ServiceManager) -> None:
    content = manager.render(JOB, {"HF_HOME": ODD})
    assert manager.parse(content) == JOB
    for job in (replace(JOB, role=role) for role in ROLES):
        assert manager.parse(manager.render(job, {})) == job
    others = (b"", b"\xff", content.replace(b"Written by", b"Made by"), content[:200])
    assert [manager.parse(other) for other in others] == [None] * 4


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd's tools")
def test_systemd_reads_the_unit_as_it_was_meant(tmp_path: Path) -> None:
    (tmp_path / UNIT).write_bytes(Systemd().render(JOB, {"HF_HOME": ODD}))

    def verify(level: str) -> str:
        own = {"HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path), "SYSTEMD_LOG_LEVEL": level}
        command = ["systemd-analyze", "--user", "verify", str(tmp_path / UNIT)]
        environment = {"PATH": os.environ["PATH"], **own}
        return subprocess.check_output(command, env=environment, stderr=subprocess.STDOUT).decode()

    assert UNIT not in verify("warning")
    dump = verify("debug")
    line = re.findall(r"Command Line: (.*)", dump)[0]
    # The dump is quoted for a shell, and systemd turns $$ into $ only when it starts the command.
    words = [word.replace("\\$\\$", "$") for word in shlex.split(line)]
    assert words == ["/bin/sh", "-c", 'exec "$@"', "sh", *JOB.command]
    for setting in (f"Environment: HF_HOME={ODD}", f"ConditionPathExists: {JOB.python}"):
        assert setting in dump
    assert "Nice: 10" in dump and "OOMPolicy: continue" in dump


def test_the_agent_starts_at_login_and_is_not_revived_after_an_exit() -> None:
    agent = plistlib.loads(Launchd().render(JOB, {"HF_HOME": ODD}))
    assert agent["ProgramArguments"] == JOB.command
    assert agent["EnvironmentVariables"] == {"HF_HOME": ODD}
    assert (agent["RunAtLoad"], agent["KeepAlive"], agent["Nice"]) == (True, {"Crashed": True}, 10)


def test_places_and_gpus_are_kept_but_no_secrets() -> None:
    kept = {"XDG_DATA_HOME": "/data", "CUDA_VISIBLE_DEVICES": ""}
    others = {"HF_TOKEN": "hf_x", "https_proxy": "http://a:b@c", "XDG_CACHE_HOME": "relative"}
    found = kept_environment(kept | others | {"HF_HOME": "hub"})
    assert found == kept | {"HF_HOME": str(Path.cwd() / "hub")}
