"""Pure state machines: events in, actions out, time as an argument.

actions        The actions that a node asks its shell to carry out.
allowance      Limits the learner to its share of the tokens that the run has left.
backoff        Exponential backoff for each peer.
common_start   Holds the learner before its first step, until enough members are ready.
credentials    Ties a node's key to the invite that it has joined with.
dealer         Deals out the training data, so that an epoch shows each example once.
deck           The order of the data that all members share, as endless numbered blocks.
ending         Ends a run: stop the learner, merge the last work, wait until all agree.
events         The events that a node handles.
group_record   The record of an aggregator's group, the first stage of a two-stage merge.
heartbeats     Builds and sends this node's heartbeats, and checks those of its peers.
ids            Identifiers and bounded field types of messages, events and actions.
invites        Learns which invite each key belongs to, in a run that counts by invite.
learner        Tracks the learner's versions and training, under any strategy.
ledger         A node's token ledger: each token has exactly one fate per fragment.
lineage        Merge records, their chain, and which of two chains wins.
membership     Membership and failure detection, from heartbeats and gossiped sightings.
merge_limits   Checks of a robust run's merge record that need no tensor.
mixing_plan    The types that say who mixes with whom in gossip.
names          The names that nodes give themselves, for people to read.
order_gossip   Spreads the owner's orders to peers whose logs lack them.
orders         The owner's orders: a signed, numbered log that every member passes on.
register       What a node knows of one fragment.
spans          A set of integers, kept as sorted ranges that neither overlap nor touch.
standstill     Detects a stalled learner, such as an idle notebook or a hung process.
state          The state that all parts of a node share.
state_fetcher  Asks donors for a fragment's state: at first, when behind, or if damaged.
steering       Steers the learner's batch and learning rates by the run's progress.
suspicion      Turns noisy findings into suspicions, and shared suspicions into verdicts.
tally          Counts the tokens of a run without a lineage, by a grow-only counter.
verdicts       Keeps the list of the members that are taken to be faulty.
wire           Control messages between nodes, and their bytes.
witnesses      Tells merges that two members made from those that one made alone.
"""
