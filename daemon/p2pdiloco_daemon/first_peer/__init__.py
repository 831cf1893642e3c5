"""The owner's peer: it admits newcomers, follows the merges and keeps the best model.

app              The composition root of the first peer.
best_model       The merged model with the lowest held-out loss so far.
context          The options and the common parts of a first peer.
curves           Writes the run's curves over merged tokens as TensorBoard event files.
directory        The first peer's files, beside those of any node.
entrance         Claims the owner's relays, and keeps the addresses of invites current.
evaluator        Schedules held-out scoring, and saves the curve and the best model.
farewell         The result of a finished run, as the first peer tells it to its owner.
keeper           Decides which states the first peer keeps for a rollback.
linger           Keeps a script's first peer running until the last member has left.
member_label     Names a member for the owner.
member_registry  Collects facts about members, for the members file and the status page.
members_file     The file in which the first peer tells owner commands about the members.
messages         The first peer's messages to its owner, at the start and on changes.
observer         The first peer's node without a learner, and the work on its model.
order_delivery   Delivers the owner's orders directly, where no observer gossips them.
order_watcher    Reads new orders from owner commands, and writes the members file.
own_learner      Has the learner of the owner's node score for the first peer, whenever it runs.
own_node         Runs the owner's own node beside the first peer, as a supervised `join`.
own_part         The owner's part in a run of `train`: it trains here, and exports at the end.
owner_files      The invites and orders that owner commands store with the first peer.
rewards          Collects the members' results of each rl step, for page, metrics and TensorBoard.
scorer           Lets one score run at a time, the urgent ones first.
scoring          Scores a model on held-out data and has it answer prompts, in a child process.
tally            Sums each member's tokens in the lineages that the first peer follows.
"""
