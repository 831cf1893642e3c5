"""A member's node: startup, standby and status.

admission   Stores a node's certificate, and stops the node when it becomes void.
app         The composition root: builds a member's parts in dependency order.
assembly    Assembles store, core and shell, for a member and for the first peer.
context     A member's page and network, and the search for its run's spec.
cut_off     Pauses the learner of a member that is cut off, while its network goes on.
delivery    A finished node without a learner, which serves the final model to its owner.
handover    Hands lock, page and limits to a new process image, for a pause.
reporter    Reports a running core and its children, for the status.
run_status  Status sections about the whole run: its end, orders, defences and gain.
standby     Standby: serves the page and waits out a pause, then imports torch.
status      Builds the status of a node, whether it is paused, starting or running.
"""
