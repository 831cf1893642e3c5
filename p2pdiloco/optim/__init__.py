"""Tensor maths of the outer loop; each formula with its paper.

Read first:
fragments     Assigns tensors to fragments by balanced tensor fragmentation.
merge         Merging the outer gradients of several learners into one.
outer         The outer step: SGD with Nesterov momentum on a merged outer gradient.
replica       The node's copy of the swarm's parameters, and the arithmetic on it.
robust_merge  The merge of a robust run: bound, merge, sparsify, then clip.
"""
