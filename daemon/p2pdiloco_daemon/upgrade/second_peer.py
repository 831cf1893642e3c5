"""Folds the owner's second peer into her one node.

From 0.5.0 to 0.8.0, `train` ran a member's node beside the bootstrap peer. That node had its own
key, invite and directory, and it kept the limits of both. The owner's node now takes over what it
needs to train. The second peer's directory then moves to where no command takes it for a node. All
calls block.
"""

import json
import shutil
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import date
from pathlib import Path

from pydantic import RootModel

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.credentials import NEVER
from p2pdiloco.protocol.signed.orders import Roster
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.limits.record import (
    TRAFFIC_FILE,
    load_record,
    load_usage,
    save_record,
    save_usage,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import (
    MemberEntry,
    MembersFile,
    read_members,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OWNER_NAME, OwnerFiles
from p2pdiloco_daemon.storage.directories import (
    data_directory,
    forget_last_node,
    used_node_directories,
)
from p2pdiloco_daemon.storage.files import read_json, write_json, write_whole
from p2pdiloco_daemon.storage.join_options import remembered_options
from p2pdiloco_daemon.storage.layout import CONTROL_FILE, LEARNER_OPTIONS_FILE, is_in_use
from p2pdiloco_daemon.storage.local_runs import OWNER_FILE, LocalPeer
from p2pdiloco_daemon.system.terminal import say

_MARKER = ".p2pdiloco-train"
_RETIRED_FOLDER = "earlier-nodes"
_BOOTSTRAP_TRAFFIC_FILE = "bootstrap-traffic.json"
_ADDRESSES_FILE = "peers.json"
_OWN_DATA_FILES = ("own-paths.json", "own-shards.json")
_NETWORK_FLAGS = ("--port", "--listen", "--base", "--no-upnp", "--announce", "--via", "--tunnel")
"""The options by which the second peer found the first. They say nothing about learning."""

_Addresses = RootModel[dict[str, list[str]]]


@dataclass(frozen=True, slots=True)
class SecondPeer:
    """The second peer of the run `signed`, whose bootstrap peer has the directory `owners`."""

    owners: Path
    signed: SignedSpec
    directory: Path | None
    """None if `train` has never trained here, or if the directory is gone."""
    invite: str | None
    """The key of the invite that the owner had made for the second peer, if there is one."""

    @classmethod
    def find(cls, owners: Path, signed: SignedSpec) -> SecondPeer:
        directory = _directory_of(signed.membership_id)
        invites = OwnerFiles(owners, signed).read().invites
        keys = (each.key for each in invites if (each.name, each.expires_at) == (OWNER_NAME, NEVER))
        return cls(owners, signed, directory, next(keys, None))

    def stage(self, staged: Path) -> None:
        """Writes the limits, the learner's options and the own data into the successor's files."""
        self._stage_traffic(staged)
        self._stage_addresses(staged)
        if self.invite:
            file = OwnerFiles(self.owners, self.signed).read()
            invites = tuple(each for each in file.invites if each.key != self.invite)
            write_json(staged / OWNER_FILE, file.model_copy(update={"invites": invites}))
        if self.directory is None:
            return
        if (self.directory / CONTROL_FILE).exists():
            save_record(staged, replace(load_record(self.directory), name=None, ended=None))
        words = remembered_options(self.directory) or ()
        learner_words = [word for word in words if word.partition("=")[0] not in _NETWORK_FLAGS]
        (staged / LEARNER_OPTIONS_FILE).parent.mkdir(exist_ok=True)
        write_whole(staged / LEARNER_OPTIONS_FILE, json.dumps(learner_words).encode(), ())
        if self.signed.spec.data.source == "own":
            _copy_own_data(RunFiles.in_directory(self.directory), RunFiles.in_directory(staged))

    def members(self) -> MembersFile | None:
        """Returns the members file, in which the owner's node has the second peer's credit."""
        known = read_members(self.owners)
        if known is None or self.invite is None:
            return known
        of_second_peer = [each for each in known.members if each.invite == self.invite]
        others = [each for each in known.members if each not in of_second_peer]
        own = MemberEntry(
            peer=known.peer,
            name=OWNER_NAME,
            invite_name=OWNER_NAME,
            wants_credit=any(each.wants_credit for each in of_second_peer),
            tokens_merged=sum(each.tokens_merged for each in of_second_peer),
        )
        members = (*others, own) if of_second_peer else tuple(others)
        return known.model_copy(update={"members": members})

    def relabelled(self, roster: Roster) -> Roster:
        """Lists the second peer's data as the owner's, so that the run counts it only once."""
        known = read_members(self.owners)
        peer = PeerId(known.peer) if known else None
        # An entry that names no peer keeps its None.
        entries = tuple(
            each._replace(invite=self.signed.owner, peer=each.peer and peer)
            if each.invite == self.invite
            else each
            for each in roster.entries
        )
        return replace(roster, entries=entries)

    def _stage_addresses(self, staged: Path) -> None:
        """Forgets the second peer's address, so that the owner's node does not look for it."""
        known = read_members(self.owners) or MembersFile()
        retired = {
            each.peer for each in known.members if self.invite and each.invite == self.invite
        }
        addresses = read_json(self.owners / _ADDRESSES_FILE, _Addresses)
        if addresses:
            others = {peer: each for peer, each in addresses.root.items() if peer not in retired}
            write_json(staged / _ADDRESSES_FILE, _Addresses(others))

    def _stage_traffic(self, staged: Path) -> None:
        """Adds up the counts of both peers, which were held to one limit."""
        usage: Counter[date] = Counter()
        for name in (TRAFFIC_FILE, _BOOTSTRAP_TRAFFIC_FILE):
            usage.update(load_usage((self.directory or self.owners) / name))
        save_usage(staged, usage)


def retire_second_peer(owners: Path) -> None:
    """Moves the second peer's directory aside. The run in `owners` must be of this release.

    Commands would otherwise offer its earlier run beside the successor. If the directory is in use
    or cannot be moved, it stays until the next start.
    """
    membership_id = LocalPeer.read(owners).membership_id
    directory = _directory_of(membership_id) if membership_id else None
    if directory is None or is_in_use(directory):
        return
    retired = data_directory() / _RETIRED_FOLDER / directory.name
    with suppress(OSError):
        retired.parent.mkdir(exist_ok=True)
        forget_last_node(directory)
        directory.rename(retired)
        say(f"`train` is now one node; you may delete its second one, {retired}", file=sys.stderr)


def _directory_of(membership_id: str) -> Path | None:
    with suppress(UserError):  # The user has no home directory.
        nodes = used_node_directories(membership_id)
        return next((each for each in nodes if (each / _MARKER).exists()), None)
    return None


def _copy_own_data(source: RunFiles, target: RunFiles) -> None:
    """Copies the shards too, because the files that they were made of may be gone."""
    if source.data.exists():
        shutil.copytree(source.data, target.data, dirs_exist_ok=True)
    for name in _OWN_DATA_FILES:
        if (source.root / name).exists():
            shutil.copy(source.root / name, target.root / name)
