"""Typed options mean the same wherever they go."""

from pathlib import Path

import pytest
from command_lines import bootstrap_options, options_of, run_command, train_options

import p2pdiloco_daemon
from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli.commands import COMMANDS
from p2pdiloco_daemon.cli.join import parse_options
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.workflows.train.options import NODE_FIELDS

DAEMON = Path(p2pdiloco_daemon.__file__).parent

SAVED_BY_JOIN = (
    "--port=0 --listen=:::4001 --via=a --via=b --stay --attach --rollouts --rollout-backend=vllm "
    "--pacing-target=0.0 --device=cpu --devices=2 --shard --base=/a=b --precision=bf16 "
    "--micro-batch=1 --gradient-checkpointing=on --credit --announce=[2001:db8::7]:2 --compile "
    "--serve-hours=0.0 --no-upnp --tunnel=off"
)
SAVED_BY_BOOTSTRAP = (
    "--listen=:: --port=0 --announce=192.0.2.7:1 --announce=[2001:db8::7]:2 "
    "--announce=run.example.org:3 --relay=ticket --status-port=0 --no-evaluate --no-follow "
    "--no-upnp --patience=2 --meet-at=own"
)
"""These two have every option that release 0.6.0 saves, in its form."""


def parsed_names(command: str) -> set[str]:
    return {each.field.name for each in COMMANDS[command].options.arguments()}


def test_the_saved_options_of_a_node_keep_their_form_and_meaning() -> None:
    words = SAVED_BY_JOIN.split()
    assert JoinOptions.from_saved(words) == (parse_options(words), [])
    saved = parse_options(["p2pdiloco:secret", "--name=a", *words]).to_saved()
    assert sorted(saved) == sorted(SAVED_BY_JOIN.replace("--rollouts", "--serve").split())
    assert parse_options(["--device=auto", "--listen=0.0.0.0:0"]).to_saved() == ["--port=8700"]
    assert f"--base={Path.cwd() / 'auto'}" in parse_options(["--base", "auto"]).to_saved()


def test_the_saved_options_of_a_bootstrap_peer_keep_their_form_and_meaning() -> None:
    words = SAVED_BY_BOOTSTRAP.split()
    options = bootstrap_options(["bootstrap", "/run.toml", *words])
    assert BootstrapOptions.from_saved(["/run.toml", *words]) == (options, [])
    assert sorted(options.to_saved()) == sorted(words)
    assert BootstrapOptions().to_saved() == ["--listen=0.0.0.0", "--port=8600"]


def test_each_option_of_join_is_remembered_or_known_not_to_need_it() -> None:
    in_other_files = {"invite", "name", "data", "allow_code", "limits"}
    of_one_start = {"dir", "supervisor_fd", "events", "handover_fd", "unless_ended"}
    of_one_start |= {"run", "forget", "serve_until", "verbose", "json", "new_key"}
    remembered = set(JoinOptions.remembered_fields())
    assert parsed_names("join") - in_other_files - of_one_start == remembered


def test_each_field_of_a_peer_has_a_flag_and_keeps_its_default_without_it() -> None:
    assert parse_options([]) == JoinOptions()
    assert bootstrap_options(["bootstrap", "a"]) == BootstrapOptions()
    assert parsed_names("join") == set(vars(JoinOptions())) - {"given"}
    assert parsed_names("bootstrap") - {"file"} == set(vars(BootstrapOptions())) - {"given"}


def test_train_gives_its_node_each_option_that_is_for_it() -> None:
    of_train_itself = {"data", "stay", "verbose", "ollama", "json"}
    of_train_itself |= set(vars(BootstrapOptions()))
    assert (parsed_names("train") & parsed_names("join")) - of_train_itself <= set(NODE_FIELDS)
    line = "train --device auto --threads 2 --compile --port 9 --stay --invite anna"
    node = train_options(line.split()).node
    assert node.to_argv() == ["--threads=2", "--device=auto", "--compile"]
    assert not train_options(["train", "--port=9"]).must_train_here


@pytest.mark.parametrize("command", ["train", "bootstrap run.toml", "relay"])
@pytest.mark.parametrize(
    ("address", "host"),
    [("0.0.0.0:80", "0.0.0.0"), ("[::1:2]:80", "::1:2"), ("localhost:80", "127.0.0.1")],
)
def test_an_address_in_the_form_of_join_leads_to_the_right_flags(
    command: str, address: str, host: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        options_of(f"{command} --listen {address}".split())
    advice = f"--listen {host} --port 80"
    assert advice in capsys.readouterr().err
    assert options_of(f"{command} {advice}".split())


LISTENING = {"train": "", "bootstrap run.toml": "", "relay": "", "join": ":80"}
"""The commands that listen, with what follows the host in their `--listen`."""


@pytest.mark.parametrize("command", LISTENING)
@pytest.mark.parametrize(("given", "host"), [("LocalHost", "127.0.0.1"), ("[::1]", "::1")])
def test_a_usual_name_of_this_machine_can_be_listened_on(
    command: str, given: str, host: str
) -> None:
    name, *words = f"{command} --listen {given}{LISTENING[command]}".split()
    assert COMMANDS[name].parse(words)["listen"] in (host, (host, 80))


@pytest.mark.parametrize("command", LISTENING)
@pytest.mark.parametrize("given", ["http://127.0.0.1", "127.0.0.1:80:1", "127.0.0", "my-pc"])
def test_listening_on_what_is_no_ip_address_is_refused_at_once(
    command: str, given: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        options_of(f"{command} --listen {given}{LISTENING[command]}".split())
    assert f"{given!r} is not an IP address" in capsys.readouterr().err


def test_a_successor_does_not_apply_the_options_of_one_start_again() -> None:
    line = "p2pdiloco:secret --run a --name a --threads 1 --forget all --new-key --handover-fd 3"
    assert parse_options(line.split()).for_successor().to_argv() == []


def test_only_a_limits_action_knows_a_namespace() -> None:
    knowing = {path for path in DAEMON.rglob("*.py") if b"Namespace" in path.read_bytes()}
    assert knowing == {DAEMON / "options/shared.py"}


def test_a_flag_may_have_underscores_but_a_value_keeps_its_own() -> None:
    options = train_options(["train", "--eval_data=--a_b", "--no_upnp", "--", "--c_d"])
    assert (options.draft.eval_data, options.peer.no_upnp) == (("--a_b",), True)
    assert options.file == Path("--c_d")


def test_only_what_the_command_remembers_can_be_forgotten() -> None:
    assert train_options(["train", "--forget", "until"]).peer.forget == ("until",)
    for line in ("train --forget seed", "bootstrap a --forget until", "join --forget system"):
        with pytest.raises(UserError, match="--forget: expected one of all, "):
            run_command([*line.split(), "--listen", "127.0.0.1", "--no-upnp"])
