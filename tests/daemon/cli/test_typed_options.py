"""Commands only parse, and their typed options mean the same wherever they go."""

import ast
from pathlib import Path

import pytest
from command_lines import bootstrap_options, train_options

import p2pdiloco_daemon
from p2pdiloco_daemon.cli.catalog import COMMANDS
from p2pdiloco_daemon.cli.join import parse_options
from p2pdiloco_daemon.cli.main import build_parser
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.storage.peer_options import PeerOptions
from p2pdiloco_daemon.workflows.train.options import NODE_FIELDS

DAEMON = Path(p2pdiloco_daemon.__file__).parent
COMMAND_FILES = [DAEMON / "cli" / f"{name}.py" for name in COMMANDS]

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


def parsed_names(line: str) -> set[str]:
    words = line.split()
    return set(vars(build_parser(words[:1]).parse_args(words))) - {"run"}


def test_the_saved_options_of_a_node_keep_their_form_and_meaning() -> None:
    words = SAVED_BY_JOIN.split()
    assert JoinOptions.from_saved(words) == (parse_options(words), [])
    assert parse_options(["p2pdiloco:secret", "--name=a", *words]).to_saved() == words
    assert parse_options(["--device=auto", "--listen=0.0.0.0:0"]).to_saved() == ["--port=8700"]
    assert f"--base={Path.cwd() / 'auto'}" in parse_options(["--base", "auto"]).to_saved()


def test_the_saved_options_of_a_bootstrap_peer_keep_their_form_and_meaning() -> None:
    words = SAVED_BY_BOOTSTRAP.split()
    options = bootstrap_options(["bootstrap", "/run.toml", *words])
    assert BootstrapOptions.from_saved(["/run.toml", *words]) == (options, [])
    assert options.to_saved() == words
    assert BootstrapOptions().to_saved() == ["--listen=0.0.0.0", "--port=8600"]


def test_each_option_of_join_is_remembered_or_known_not_to_need_it() -> None:
    in_other_files = {"invite", "name", "data", "allow_code", "limits"}
    of_one_start = {"dir", "supervisor_fd", "events", "handover_fd", "unless_ended"}
    of_one_start |= {"wanted_run", "forget", "serve_until", "verbose", "json", "new_key"}
    remembered = set(JoinOptions.remembered_fields())
    assert parsed_names("join") - in_other_files - of_one_start == remembered


@pytest.mark.parametrize(
    ("line", "kind"), [("join", JoinOptions), ("bootstrap a", BootstrapOptions)]
)
def test_each_flag_has_a_field_which_has_its_default(line: str, kind: type[PeerOptions]) -> None:
    words = line.split()
    assert kind.parsed(vars(build_parser(words[:1]).parse_args(words))) == kind()
    assert parsed_names(line) - {"file"} == set(vars(kind())) - {"given"}


def test_train_gives_its_node_each_option_that_is_for_it() -> None:
    of_train_itself = {"invite", "data", "set", "stay", "verbose", "ollama", "json"}
    of_train_itself |= set(vars(BootstrapOptions()))
    assert (parsed_names("train") & parsed_names("join")) - of_train_itself <= set(NODE_FIELDS)
    line = "train --device auto --threads 2 --compile --port 9 --stay --invite anna"
    node = train_options(line.split()).node
    assert node.to_argv() == ["--device=auto", "--compile", "--threads=2"]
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
        parsed_names(f"{command} --listen {address}")
    advice = f"--listen {host} --port 80"
    assert advice in capsys.readouterr().err
    assert parsed_names(f"{command} {advice}")


LISTENING = {"train": "", "bootstrap run.toml": "", "relay": "", "join": ":80"}
"""The commands that listen, with what follows the host in their `--listen`."""


@pytest.mark.parametrize("command", LISTENING)
@pytest.mark.parametrize(("given", "host"), [("LocalHost", "127.0.0.1"), ("[::1]", "::1")])
def test_a_usual_name_of_this_machine_can_be_listened_on(
    command: str, given: str, host: str
) -> None:
    line = f"{command} --listen {given}{LISTENING[command]}"
    assert build_parser().parse_args(line.split()).listen in (host, (host, 80))


@pytest.mark.parametrize("command", LISTENING)
@pytest.mark.parametrize("given", ["http://127.0.0.1", "127.0.0.1:80:1", "127.0.0", "my-pc"])
def test_listening_on_what_is_no_ip_address_is_refused_at_once(
    command: str, given: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        parsed_names(f"{command} --listen {given}{LISTENING[command]}")
    assert f"{given!r} is not an IP address" in capsys.readouterr().err


def test_a_successor_does_not_apply_the_options_of_one_start_again() -> None:
    line = "p2pdiloco:secret --run a --name a --threads 1 --forget all --new-key --handover-fd 3"
    assert parse_options(line.split()).for_successor().to_argv() == []


def test_only_commands_and_their_parsers_know_a_namespace() -> None:
    knowing = {path for path in DAEMON.rglob("*.py") if b"Namespace" in path.read_bytes()}
    parsers = {DAEMON / "cli/main.py", DAEMON / "cli/options/limit_flags.py"}
    assert knowing == {*COMMAND_FILES, *parsers}


@pytest.mark.parametrize("path", COMMAND_FILES, ids=list(COMMANDS))
def test_no_namespace_leaves_the_file_of_its_command(path: Path) -> None:
    """It may be read, passed within the file, or turned into typed options by their `parsed`."""
    nodes = list(ast.walk(ast.parse(path.read_bytes())))
    parents = {child: node for node in nodes for child in ast.iter_child_nodes(node)}
    functions = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    parameters = [node for node in nodes if isinstance(node, ast.arg) and node.annotation]
    names = {each.arg for each in parameters if "Namespace" in ast.unparse(each)}
    for use in (parents[node] for node in nodes if isinstance(node, ast.Name) and node.id in names):
        match use, parents[use]:
            case ast.Attribute(), _:
                pass
            case ast.Call(ast.Name("vars")), ast.Call(ast.Attribute(attr="parsed")):
                pass
            case ast.Call(ast.Name(name)), _ if name in {*functions, "getattr"}:
                pass
            case _:
                pytest.fail(f"{path.name} passes its arguments on: {ast.unparse(use)}")
