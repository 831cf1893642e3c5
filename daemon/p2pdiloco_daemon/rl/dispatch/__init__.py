"""Dispatches turns, verifies episodes, and sends shares to learners.

arbiter         Decides who is at fault where the owner's code gives other results than at a peer.
checker         Verifies peers' episodes with this node's rollout worker.
client          The client of peers' rollout workers, which `routes` serves.
dispatcher      Dispatches the rollouts of an rl run while this node is elected.
routes          Serves this node's rollout worker to its peers.
service         Assembles a node's part in an rl run: turns, shares and dispatching.
share_receiver  Receives and verifies this node's share of a step, for the learner.
share_sender    Sends a step's episodes to the learners, as `ShareAssignment` decides.
step_rollout    Generates one step's episodes on the workers that `Placement` chooses.
swarm_view      The dispatcher's view of the core: the election and the membership.
turn_wire       The wire format of turns and load reports: validated msgpack maps.
"""
