"""The owner's peer: it admits newcomers, follows the merges and keeps the best model.

Read in this order:

app        Builds and runs the parts.
observer   Its node without a learner, with the `evaluator` and the `retention` of states.
directory  Its files, through which the owner's commands work.
"""
