"""The owner's commands on the directory of a bootstrap peer that is not running."""

import json
import time
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

import pytest

from p2pdiloco.protocol.signed.orders import Amendment, OrderLog, Revocation, Roster
from p2pdiloco.spec import (
    EndSpec,
    GenesisSpec,
    InnerSpec,
    Manifest,
    RunSpec,
    SyncSpec,
    TensorLayout,
)
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import Contact, find_invite, parse_invite, read_invite
from p2pdiloco_bootstrap.membership.relay_urls import PUBLIC_RELAYS
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.cli.membership import expiry
from p2pdiloco_daemon.owner.bootstrap_peer import order_delivery
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import SKIP_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import (
    MemberEntry,
    MembersFile,
    read_members,
    write_members,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles, lock_after_commands
from p2pdiloco_daemon.owner.install_line import OwnSource
from p2pdiloco_daemon.storage.files import lock_directory

BOOTSTRAP_PEER = Identity.generate().peer_id
ADDRESS = f"/ip4/127.0.0.1/tcp/1/p2p/{BOOTSTRAP_PEER}"


@dataclass
class Run:
    files: OwnerFiles
    owner: Identity
    capsys: pytest.CaptureFixture[str]

    def say(self, *arguments: str, code: int = 0) -> str:
        try:
            got = main([*arguments, "--dir", str(self.files.directory)])
        except SystemExit as error:
            got = error.code
        said = self.capsys.readouterr()
        assert got == code, said
        return said.err if code else said.out

    def admit(self, invite: str, name: str = "") -> str:
        """Adds a member to what the bootstrap peer knows."""
        known, grant = read_members(self.files.directory), read_invite(invite).grant
        assert known and grant
        entry = MemberEntry(peer=Identity.generate().peer_id, invite=grant.invite, name=name)
        members = (*known.members, entry)
        write_members(self.files.directory, known.model_copy(update={"members": members}))
        return entry.peer

    def states(self, kind: str) -> list[str]:
        return [each["state"] for each in json.loads(self.say("members", "--json"))[kind]]


def started(root: Path, capsys: pytest.CaptureFixture[str], **tables: object) -> Run:
    owner, tensors = (
        Identity.load_or_create(root / "run.key"),
        (TensorLayout(name="w", shape=(8,)),),
    )
    genesis = GenesisSpec(
        num_parameters=8,
        tensors=tensors,
        state_digests=("0" * 64,),
        epoch_tokens=1000,
        manifest=Manifest(task="text"),
    )
    draft = RunSpec(name="a", **{"sync": SyncSpec(num_fragments=1), **tables})
    spec = canonical_bytes(draft.with_genesis(genesis))
    signed = SignedSpec(spec, owner.public_key, owner.sign(bytes_to_sign(spec)))
    (directory := root / "first").mkdir()
    (directory / "run.spec").write_bytes(signed.pack())
    (files := OwnerFiles(directory, signed)).remember_key(root / "run.key")
    known = MembersFile(peer=BOOTSTRAP_PEER, addresses=(ADDRESS,), versions=(7,), tokens_merged=500)
    write_members(directory, known)
    return Run(files, owner, capsys)


@pytest.fixture
def run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Run:
    return started(tmp_path, capsys)


def test_an_invite_is_alone_on_stdout_and_does_not_tell_its_name(run: Run) -> None:
    [text] = run.say("invite", "--name", "[bold]Zoë", "--expires", "2h").splitlines()
    invite = parse_invite(text, time.time())
    assert invite.grant and invite.bootstraps == (ADDRESS,)
    assert invite.expires_at == pytest.approx(time.time() + 7200, abs=600)
    assert "[bold]" not in repr(invite) and "[bold]Zoë" in run.say("members")


def test_the_line_that_installs_and_joins_goes_to_stderr(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = OwnSource("git+https://example.org/a@1f")
    monkeypatch.setattr("p2pdiloco_daemon.cli.membership.find_own_source", lambda: source)
    assert main(["invite", "--dir", str(run.files.directory)]) == 0
    out, err = run.capsys.readouterr()
    [line] = [each for each in err.splitlines() if each.startswith("uv tool install git+https")]
    assert out == f"{find_invite(line)}\n" and "p2pdiloco:" not in err


def test_what_a_node_calls_itself_stands_apart_and_names_nobody_to_revoke(run: Run) -> None:
    invite = run.say("invite")
    key = run.files.read().invites[0].key[:8]
    honest, hostile = run.admit(invite, "kitchen"), run.admit(invite, "\u202eenilno")
    rows = {cells[0]: cells for line in run.say("members").splitlines() if (cells := line.split())}
    assert rows["member"][-2:] == ["calls", "itself"]
    assert (rows[honest[-8:]][1], rows[honest[-8:]][-1]) == (key, "kitchen")
    assert rows[hostile[-8:]][-1] == "-"
    assert "is no member or invite" in run.say("revoke", "kitchen", code=2)


@pytest.mark.parametrize(
    ("shares", "total", "note"),
    [
        ((300, 230), 530, "500 tokens are in every fragment"),
        ((300, 199), 499, ""),
        ((300, 100), 500, "100 tokens are credited to nobody"),
    ],
)
def test_the_members_tokens_add_up_to_the_total(
    run: Run, shares: tuple[int, int], total: int, note: str
) -> None:
    members = tuple(
        MemberEntry(peer=f"member-{n}", invite="a" * 64, tokens_merged=n) for n in shares
    )
    known = MembersFile(versions=(7, 6), tokens_merged=500, members=members)
    write_members(run.files.directory, known)
    said = run.say("members")
    assert f"2 members, {total} tokens merged" in said and note in said
    assert said.count("tokens are") == bool(note)


def test_a_faulty_member_goes_by_its_invites_name(run: Run) -> None:
    entry = MemberEntry(peer="member-3fKq9xZa", invite="a" * 64, invite_name="bob", accusation="x")
    write_members(run.files.directory, MembersFile(members=(entry,)))
    assert "bob (3fKq9xZa) is flagged as faulty: x" in run.say("members")


@pytest.mark.parametrize(("text", "seconds"), [("30m", 1800), ("7D", 604800), ("1.5 hours", 5400)])
def test_a_lifetime_is_read_as_people_write_it(text: str, seconds: int) -> None:
    before = int(time.time())
    assert before <= expiry(text) - seconds <= time.time()


@pytest.mark.parametrize("text", ["7", "0d", "1 month", "99999d", "d", "1e9s"])
def test_an_unclear_lifetime_is_refused(run: Run, text: str) -> None:
    assert "a time" in run.say("invite", "--expires", text, code=2)


LAN = tuple(f"/ip4/192.168.1.{n}/tcp/1" for n in (1, 2, 3))


def with_members(run: Run, *members: dict[str, object]) -> list[str]:
    """Adds members that each have a circuit, an overlong address and `LAN`. Returns their ids."""
    entries = [MemberEntry(peer=Identity.generate().peer_id, invite="a" * 64, **m) for m in members]
    transports = (f"{ADDRESS}/p2p-circuit", f"/dns4/{'x' * 400}/tcp/1", *LAN)
    addresses = [f"{at}/p2p/{entry.peer}" for entry in entries for at in transports]
    known = MembersFile(addresses=(ADDRESS,), members=entries, member_addresses=addresses)
    write_members(run.files.directory, known)
    return [entry.peer for entry in entries]


@pytest.fixture
def new_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Run:
    run = started(tmp_path, capsys, sync=SyncSpec(num_fragments=1))
    run.files.remember_relays(PUBLIC_RELAYS)
    return run


def test_an_invite_names_the_last_seen_members_also_for_those_without_a_tunnel(
    new_run: Run,
) -> None:
    before = new_run.say("invite", "--name", "ben")
    peers = with_members(new_run, *({"has_tunnel": True, "last_seen": n} for n in range(9)))
    standing = new_run.files.default_invite(new_run.owner, [ADDRESS], 2**31, "ben")
    for text in (new_run.say("invite"), standing):
        invite = read_invite(text)
        assert invite.bootstraps == (ADDRESS,)
        assert invite.contacts == tuple(Contact(peers[n], LAN[:2]) for n in (8, 7, 6))
        assert len(text) <= len(before) + 430


def test_an_invite_names_no_member_that_would_be_of_no_use(new_run: Run) -> None:
    own, _, revoked, useful = with_members(new_run, {}, {"accusation": "x"}, {}, {})
    known = read_members(new_run.files.directory)
    write_members(new_run.files.directory, known.model_copy(update={"peer": own}))
    new_run.files.issue(new_run.files.orders(), new_run.owner, Revocation((revoked,)))
    assert read_invite(new_run.say("invite")).contacts == (Contact(useful, LAN[:2]),)


def test_a_member_is_online_only_once_it_sends_heartbeats(run: Run) -> None:
    with_members(run, {"is_joining": True}, {"is_alive": True}, {})
    running = {"is_running": True, "written_at": time.time(), "versions": (1,)}
    write_members(run.files.directory, read_members(run.files.directory).model_copy(update=running))
    assert run.states("members") == ["away", "online", "away"]
    assert run.say("members").count("joining") == 1


def test_members_shows_who_is_stuck_and_what_to_do(run: Run) -> None:
    stuck = {"stage": "starting", "obstacle": "no room", "advice": "Make some."}
    [peer] = with_members(run, {"invite_name": "ben", **stuck})
    assert f"ben ({peer[-8:]}) is starting: no room. Make some." in run.say("members")


def test_a_relay_is_not_counted_as_a_member(run: Run) -> None:
    with_members(run, {"has_relayed": True}, {"has_relayed": True, "tokens_merged": 500}, {})
    assert ": 2 members and 1 relay\n" in run.say("members")


def test_merges_that_a_slow_member_has_missed_are_not_called_refusals(run: Run) -> None:
    [peer] = with_members(
        run, {"invite_name": "ben", "contributions_refused": 69, "requests_refused": 2}
    )
    said = run.say("members")
    assert " 69 " in said and "refusals" not in said
    assert f"has refused 2 requests of ben ({peer[-8:]})" in said


def test_revoking_the_last_relay_warns_of_the_members_behind_it(run: Run) -> None:
    relays = [run.admit(run.say("invite")) for _ in range(2)]
    known = read_members(run.files.directory)
    assert known
    write_members(run.files.directory, known.model_copy(update={"relays": tuple(relays)}))
    assert ["last relay" in run.say("revoke", relay) for relay in relays] == [False, True]


def test_revoking_a_member_closes_its_invite_and_keeps_the_others(run: Run) -> None:
    shared = run.say("invite")
    leaving, staying = run.admit(shared), run.admit(shared)
    said = run.say("revoke", leaving[-8:])
    assert "is closed to newcomers" in said and f"1 member of that invite ({staying[-8:]})" in said
    assert (run.states("members"), run.states("invites")) == (["revoked", "unknown"], ["revoked"])
    assert "revoked already" in run.say("revoke", leaving)
    assert len(run.files.orders().orders) == 1


@pytest.mark.parametrize("by", ["name", "id", "text"])
def test_revoking_an_invite_shuts_out_all_who_came_by_it(run: Run, by: str) -> None:
    invite, other = run.say("invite", "--name", "Ann"), run.say("invite")
    run.admit(invite), run.admit(other)
    key = run.files.read().invites[0].key
    run.say("revoke", {"name": "aNN", "id": key[:8], "text": invite}[by])
    assert run.states("members") == ["revoked", "unknown"]
    assert run.states("invites") == ["revoked", "open"]


def test_an_invite_can_be_closed_first_and_its_members_shut_out_later(run: Run) -> None:
    run.admit(run.say("invite", "--name", "club"))
    run.say("revoke", "club", "--keep-members")
    assert (run.states("members"), run.states("invites")) == (["unknown"], ["revoked"])
    run.say("revoke", "club")
    assert run.states("members") == ["revoked"]


@pytest.mark.parametrize(
    "target", ["", "nobody", "12D3KooW", BOOTSTRAP_PEER[-8:], "p2pdiloco:x"], ids=len
)
def test_nothing_is_revoked_on_a_guess(run: Run, target: str) -> None:
    run.admit(run.say("invite"))
    run.say("revoke", target, code=2)
    assert not run.files.orders().orders


def test_the_default_invite_keeps_its_key_until_it_is_revoked(run: Run) -> None:
    def key() -> bytes:
        return read_invite(run.files.default_invite(run.owner, [ADDRESS], 2**33)).secret

    assert (first := key()) == key()
    run.say("revoke", "default")
    assert key() != first and run.states("invites") == ["revoked", "open"]


def test_an_amendment_keeps_what_earlier_ones_have_changed(run: Run) -> None:
    said = run.say("amend", "--inner-lr", "1e-4")
    assert "from version 9 on" in said and "0.0001, was 0.003" in said
    assert "no member could be reached" in said
    run.say("amend", "--epochs", "2.5")
    assert run.files.orders().amendment == Amendment(1e-4, end_tokens=2500, from_version=9)
    assert "so it ends now" in run.say("amend", "--end-tokens", "100")
    run.say("amend", "--no-end")
    assert run.files.orders().amendment.end_tokens == 0


@pytest.mark.parametrize(
    "arguments",
    [(), ("--inner-lr", "nan"), ("--outer-lr", "11"), ("--muon-lr", "0.1"), ("--end-tokens", "0")],
)
def test_a_senseless_amendment_is_not_signed(run: Run, arguments: tuple[str, ...]) -> None:
    run.say("amend", *arguments, code=2)
    assert not run.files.orders().orders


def training(root: Path, capsys: pytest.CaptureFixture[str], **tables: object) -> Run:
    """A run whose rates follow its end, as its running bootstrap peer describes it."""
    run = started(root, capsys, inner=InnerSpec(schedule="linear"), **tables)
    facts = {"is_running": True, "written_at": time.time() + 3600, "tokens_per_s": 2.0}
    write_members(run.files.directory, MembersFile(versions=(7,), tokens_merged=500, **facts))
    return run


@pytest.mark.parametrize(
    ("length", "end"), [((), 600), (("10%",), 550), (("0.5",), 750), (("2k",), 2500)]
)
def test_a_cool_down_moves_the_end_and_keeps_other_amendments(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], length: tuple[str, ...], end: int
) -> None:
    run = training(tmp_path, capsys)
    run.say("amend", "--outer-lr", "0.5")
    said, log = run.say("finish", "--cool-down", *length), run.files.orders()
    assert (log.amendment.end_tokens, log.amendment.outer_learning_rate) == (end, 0.5)
    assert f"{end - 500:,} tokens are left, about" in said and not log.has_finish


def test_a_cool_down_never_puts_the_end_off(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = training(tmp_path, capsys, end=EndSpec(tokens=540))
    assert "after 540 tokens anyway" in run.say("finish", "--cool-down")
    assert not run.files.orders().orders and "cool-down" not in run.say("finish")
    assert "is final" in run.say("finish", "--cool-down", code=2)


def test_a_cool_down_fixes_an_end_that_could_wait_for_a_member(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = training(tmp_path, capsys)
    run.files.issue(run.files.orders(), run.owner, Roster(epoch_tokens=180, end_tokens=540))
    run.say("finish", "--cool-down")
    assert run.files.orders().amendment.end_tokens == 540


@pytest.mark.parametrize("text", ["20", "0", "0%", "1.5", "nan", "5x", "%", ""])
def test_an_unclear_length_of_a_cool_down_is_refused(run: Run, text: str) -> None:
    assert "expected a share" in run.say("finish", "--cool-down", text, code=2)


def test_a_cool_down_after_the_end_is_no_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = training(tmp_path, capsys, end=EndSpec(tokens=500))
    write_members(run.files.directory, MembersFile(is_finished=True, is_running=False))
    assert "nothing is changed" in run.say("finish", "--cool-down")
    assert not run.files.orders().orders


def test_a_cool_down_needs_the_present_progress(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = started(tmp_path, capsys, inner=InnerSpec(schedule="linear"))
    assert "bootstrap peer is not running" in run.say("finish", "--cool-down", code=2)
    assert "`finish --cool-down`" in run.say("finish")


def test_a_run_with_another_schedule_is_told_how_to_cool_down_by_hand(run: Run) -> None:
    assert "amend --inner-lr" in run.say("finish", "--cool-down", code=2)
    assert not run.files.orders().orders and "cool-down" not in run.say("finish")


@pytest.mark.parametrize("is_ending", [True, False])
def test_a_skip_of_the_evaluation_ends_for_good_only_a_run_that_still_trains(
    run: Run, is_ending: bool
) -> None:
    write_members(run.files.directory, MembersFile(is_ending=is_ending))
    assert "the evaluation is skipped" in run.say("finish", "--skip-evaluation")
    assert (run.files.directory / SKIP_FILE).exists()
    assert run.files.orders().has_finish != is_ending


def test_finish_is_final_and_signed_once(run: Run) -> None:
    run.say("finish"), run.say("finish")
    assert "which is final" in run.say("amend", "--no-end", code=2)
    assert len(run.files.orders().orders) == 1


def test_start_signs_nothing_in_a_run_that_does_not_wait(run: Run) -> None:
    assert "waits for nobody" in run.say("start")
    assert not run.files.orders().orders


def test_start_is_signed_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = started(tmp_path, capsys, sync=SyncSpec(num_fragments=1, wait_for=2))
    write_members(run.files.directory, MembersFile())
    assert "starts with the members that are ready" in run.say("start")
    assert "was told to start before" in run.say("start")
    assert run.files.orders().has_start and len(run.files.orders().orders) == 1


def test_orders_need_the_owners_key(run: Run, tmp_path: Path) -> None:
    (tmp_path / "run.key").rename(tmp_path / "stick.key")
    Identity.load_or_create(tmp_path / "other.key")
    assert "name its file with --key" in run.say("finish", code=2)
    assert "not the key that owns" in run.say("finish", "--key", f"{tmp_path}/other.key", code=2)
    (tmp_path / "text").write_text("name = 1")
    assert "not the key that owns" in run.say("finish", "--key", f"{tmp_path}/text", code=2)
    assert not (tmp_path / "run.key").exists() and not run.files.orders().orders
    run.say("members"), run.say("finish", "--key", str(tmp_path / "stick.key"))


def test_orders_that_only_the_members_hold_are_restored_and_named(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    run.say("amend", "--outer-lr", "0.1"), run.say("amend", "--inner-lr", "0.2")
    of_members = run.files.issued()
    (run.files.directory / "first-peer" / "issued.log").unlink()
    write_members(run.files.directory, MembersFile(member_addresses=(ADDRESS,)))

    async def deliver(files: OwnerFiles, owner: Identity, log: OrderLog, _: object) -> list[str]:
        for order in of_members:
            log.add(order)
        return ["member"]

    monkeypatch.setattr(order_delivery, "deliver_once", deliver)
    assert "give the command again" in run.say("amend", "--outer-lr", "0.3", code=2)
    assert "0.3, was 0.1" in run.say("amend", "--outer-lr", "0.3")
    assert run.files.orders().amendment == Amendment(0.2, outer_learning_rate=0.3)


def test_a_bootstrap_peer_waits_for_a_command_that_stands_in_for_it(run: Run) -> None:
    with ThreadPoolExecutor(1) as thread:
        with run.files.locked(), lock_directory(run.files.directory):
            starting = thread.submit(lock_after_commands, run.files.directory)
            assert not wait([starting], timeout=0.2).done
        starting.result().close()


def test_damaged_orders_are_never_overwritten(run: Run) -> None:
    run.say("amend", "--no-end")
    path = run.files.directory / "first-peer" / "issued.log"
    path.write_bytes(damaged := path.read_bytes()[:-1])
    assert "is damaged" in run.say("finish", code=2)
    assert path.read_bytes() == damaged
