"""Quorum merges by a rotating synchronizer.

This is Decoupled DiLoCo (arXiv 2604.21428).

aggregator    The aggregator role: merges one group's round for the synchronizer.
announcer     Spreads a merge, so that the synchronizer uploads few copies of it.
auditor       The auditor role: recomputes sampled merges, and spreads proofs of fraud.
claims        Weighs what members claim of their speed, in a run that counts by invite.
contributor   The contributor role: answers rounds, and accounts for its tokens.
election      Elects the synchronizer of each attempt by a weighted rendezvous hash.
follower      The replica role: learns of newer versions, and catches up with them.
going_back    Follows the owner's order to go back, which outranks every lineage.
lone_work     Finds the merges that another member made alone, and judges their tokens.
model_check   Adopts another member's lone work on trial, and keeps it if the held-out loss allows.
records       Builds the record of a round that this node merged, and describes records.
rollback      Decides when a lineage must give way to a lighter one.
round         One round at the synchronizer: open, gather, pull, merge, commit.
shares        Shares out the tokens that a run has left, by the members' recent parts.
speeds        Bounds the tokens of lone work by its maker's speed.
spreader      Finds the spreader: a peer with the uplink to serve every merge to all.
state         The state that the quorum roles share: leases, the plan, and due rounds.
strategy      Routes events and messages to a node's roles in quorum merges.
synchronizer  The synchronizer role: opens, closes and commits rounds.
timing        A synchronizer's invitations and deadlines, in fixed and adaptive runs.
transfer      Plans the catch-up with a donor, after a join, sleep, fork or damage.
trust         What a node signs, checks and bounds in a round.
turns         Who may lead a round, and when it may merge alone, in a run that counts by invite.
validation    Checks the merge records that peers send, before any of them is followed.
"""
