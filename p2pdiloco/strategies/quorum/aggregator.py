"""The aggregator role, which merges one group's contributions in a two-stage round.

The group's round gathers and pulls contributions like any other round. But instead of committing
the result, the aggregator reports it to the synchronizer as a single contribution.

The aggregator encodes its result like a merge, and signs a group record of its members' tokens. The
merge record embeds those, so that each member can see that its tokens were merged. Two stages only
approximate a merge in one, since exact partial sums would be dense. An aggregator that fails costs
its group one period of one fragment.
"""

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import GroupRecord, group_bytes_to_sign, pack_members
from p2pdiloco.protocol.wire import ContributionReady, GroupOpened, RoundOpened
from p2pdiloco.strategies.quorum import contributor
from p2pdiloco.strategies.quorum.round import Round, RoundStage
from p2pdiloco.strategies.quorum.state import QuorumState
from p2pdiloco.strategies.quorum.synchronizer import Synchronizer
from p2pdiloco.strategies.quorum.timing import dense_gather_s, gather_timeout_s


def group_opened(rounds: Synchronizer, sender: PeerId, message: GroupOpened) -> None:
    """Opens our group's round at the synchronizer's request, or declines."""
    node = rounds.node
    round_id = message.round
    if not node.config.adaptive:
        raise PeerError("it opened a group, this run merges in one stage")
    register = node.registers[round_id.fragment]
    running = register.round
    asked = (round_id, sender, message.opening)
    if running and (running.id, running.upstream, running.opening) == asked:
        if running.result:
            node.send(sender, running.result)
        return
    opened = RoundOpened(round_id, message.parent, message.opening)
    reason = contributor.reason_not_to_join(node, register, sender, opened)
    if running and running.upstream != sender and not node.elections.is_turn_of(sender, round_id):
        reason = reason or f"already running {running.id}"
    if reason or register.catch_up:
        contributor.decline(node, sender, round_id, reason or "fetching a newer version")
        return
    rounds.give_up(register, f"{short_id(sender)} has opened it anew")
    register.fence = round_id.fence
    is_dense = message.is_dense and node.is_ending and node.config.autoscales
    group = Round(
        id=round_id,
        parent=message.parent,
        invited=tuple(dict.fromkeys([node.me, *message.members])),
        quorum=1,
        opening=message.opening,
        opened=node.now,
        gather_deadline=node.now
        + gather_timeout_s(node)
        + (dense_gather_s(node) if is_dense else 0.0),
        upstream=sender,
        is_final=node.is_ending,
        is_dense=is_dense,
    )
    rounds.invite(register, group)


def aggregated(node: QuorumState, event: events.GroupMerged) -> None:
    """Signs the merge of our group, and reports it to the synchronizer."""
    group = node.registers[event.round.fragment].round
    if not group or (group.id, group.stage) != (event.round, RoundStage.MERGING):
        return
    if group.upstream is None:
        return
    steps = sum(got.steps for got in group.pulled.values())
    tokens = {peer: got.tokens for peer, got in group.pulled.items()}
    members = pack_members(tokens, group.parent)
    signed = group_bytes_to_sign(node.config.run_id, group.parent, steps, members)
    record = GroupRecord(members, node.signer.sign(signed))
    report = ContributionReady(
        group.id, group.opening, steps, record.tokens, event.num_bytes, node.step_s, group=record
    )
    subject = node.trust.subject(group.id.fragment, group.parent, group.upstream)
    group.result = node.trust.signed(report, subject, event.payload_digest)
    node.send(group.upstream, group.result)
