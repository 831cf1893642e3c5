"""The inner loop and the evaluation of a local model.

Read first:
local_model      The base of all inner loops: a model, its optimizer and its fragments.
inner_optimizer  The inner optimizer: AdamW, optionally with Muon for hidden matrices.
inner_loop       Inner steps in micro-batches that fit, and the loop of text and chats.
evaluate         Held-out loss and sampling.
"""
