"""Tensor maths of the outer loop; each formula with its paper.

audit           Audits a robust merge by recomputing it from its signed contributions.
averaging       Weights for a running average of merged models, in place of rate decay.
bounds          Bounds each contribution's norm and claimed work by those of the others.
fragment_state  A fragment's state at a version, its digest, and its packed form.
fragments       Assigns tensors to fragments by balanced tensor fragmentation.
mean            The merge rule `mean`: the weighted average of the outer gradients.
merge           Merging the outer gradients of several learners into one.
merge_payload   Merges contributions piece by piece into the payload that replicas apply.
mixing          Factored gossip: two mixes and a private outer step in place of a merge.
outer           The outer step: SGD with Nesterov momentum on a merged outer gradient.
paging          Walks large vectors piece by piece, so that their owner can page them out.
rda             The merge rule `rda`: Radial-Directional Averaging.
replica         The node's copy of the swarm's parameters, and the arithmetic on it.
robust_merge    The merge of a robust run: bound, merge, sparsify, then clip.
screening       Finds evidence of faults by comparing the contributions of a round.
senders         The merge rule `senders`: each coordinate's mean over those who sent it.
vector_pieces   Piecewise arithmetic on vectors, which keeps large ones out of memory.
"""
