"""A copied node gets a key of its own, and the original is heard again."""

import asyncio
import shlex
from pathlib import Path
from unittest.mock import Mock

import pytest
from protocol_builders import training

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.key_use import PROOF_LASTS_S, KeyUse, Session
from p2pdiloco_daemon.cli import main as cli
from p2pdiloco_daemon.cli.join import parse_options
from p2pdiloco_daemon.member.claim import discard_key
from p2pdiloco_daemon.member.context import new_key_advice
from p2pdiloco_daemon.storage.admission import open_gate
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.training.shell.periodic import outlast_twins
from tests.daemon.storage.test_admission import OWNER, invite


def admitted_peer(directory: Path, text: str | None) -> str:
    node_dir = open_directory(directory, text)
    identity = Identity.load_or_create(node_dir.identity_path)
    gate = open_gate(node_dir, identity, text, OWNER.empty_log())
    assert gate
    return gate.certificate.credential.peer


def test_the_advised_command_admits_a_new_key(tmp_path: Path) -> None:
    directory = tmp_path / "my node"
    text = invite()
    before = admitted_peer(directory, text)
    command = new_key_advice(directory).partition("p2pdiloco join ")[2]
    arguments = parse_options(shlex.split(command.replace("INVITE", text)))
    assert arguments.new_key
    discard_key(arguments.dir, arguments.invite, OWNER.empty_log())
    assert admitted_peer(directory, text) != before


@pytest.mark.parametrize("words", ["needs an invite", "expired"])
def test_the_key_stays_unless_a_new_one_would_be_admitted(words: str, tmp_path: Path) -> None:
    before = admitted_peer(tmp_path, invite())
    text = invite(lifetime_s=-60) if words == "expired" else None
    with pytest.raises(UserError, match=words):
        discard_key(tmp_path, text, OWNER.empty_log())
    assert admitted_peer(tmp_path, None) == before


def test_a_directory_without_a_node_gets_no_new_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["join", invite(), "--new-key", "--dir", str(tmp_path)]) == 2
    assert "whose key --new-key could replace" in capsys.readouterr().err


def test_a_rumour_causes_only_a_look_and_a_proof_a_higher_incarnation() -> None:
    async def main() -> None:
        script = training()
        shell = Mock(node=script.node, post=script.do, is_twin_rumoured=True)
        state = shell.node.state
        config = state.config
        use = KeyUse(asyncio.get_running_loop().time)
        rediscover = asyncio.Event()
        watching = asyncio.create_task(outlast_twins(shell, use, rediscover))
        await rediscover.wait()
        assert state.config is config
        use.judge(Session(use.session.started_at + 1, b"twin", use.session.token), 5000.0)
        await asyncio.sleep(5)
        beside_twin = state.config.incarnation
        assert beside_twin > 5000
        await asyncio.sleep(PROOF_LASTS_S)
        assert state.config.incarnation > beside_twin
        watching.cancel()

    run_virtual(main())
