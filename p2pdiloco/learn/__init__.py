"""The inner loop and the evaluation of a local model.

disagreement     Measures the drift between workers, in predictions and in parameters.
evaluate         Held-out loss and sampling.
expert_load      Counts the tokens that the routers send to each expert in training.
image_loop       Inner steps and scores of an image classifier.
inner_loop       Inner steps in micro-batches that fit, and the loop of text and chats.
inner_optimizer  The inner optimizer: AdamW, optionally with Muon for hidden matrices.
local_fragments  A learner's own copy of the fragments, and how much it has trained on each.
local_model      The base of all inner loops: a model, its optimizer and its fragments.
loss             Cross-entropy on the target tokens of examples, and the balancing loss.
mixed_precision  Products in 16 bits under autocast, with a scaled loss for fp16.
muon             Muon: Nesterov momentum, orthogonalized by Newton-Schulz iterations.
parallel         Data parallelism among a learner's ranks, with one device's gradient.
predictions      Packs and compares learners' predictions on a fixed probe batch.
text             The text of a run without a manifest, which each node reads by itself.
"""
