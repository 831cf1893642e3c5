"""Mixing with partners, without a synchronizer.

This is Factored Gossip DiLoCo (arXiv 2606.22768).

adoption       Adopts another member's state, since gossip leaves each with its own.
below_quorum   Mixes the learners' values by gossip while the swarm is below its quorum.
factors        The pairs of mixes that Factored Gossip DiLoCo names.
last_mix       Ends an adaptive run of gossip with the mean of the members' models.
pair_exchange  The pairwise exchanges of one mix, and their handshake.
rounds         The rounds of gossip: a node mixes with partners, and takes its own outer step.
settings       Derives gossip's partners, tensors and memory from a run spec.
strategy       The gossip strategy: plans its rounds, and routes events to them.
topology       Topologies: the partners and weights of each round of gossip.
transfer       Fetches whole states in gossip: to join, after damage, or to adopt one.
"""
