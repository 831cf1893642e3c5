"""The tensor arithmetic of the outer loop. Each formula cites its paper.

`fragments.py` divides a model into fragments. `merge.py` combines the learners' outer gradients of
one fragment by one of the `merge_rules.py`, and `outer.py` steps along the result. `replica.py`
applies both to the node's copy of the model. A robust run merges through `robust_merge.py`, which
bounds each contribution.
"""
