"""Gets what a node needs beside the trained weights: tokenizer, base model and data.

`provisioner.py` has the order; `p2pdiloco.spec.files` has the layout on disk.

base_model            Gets the frozen base from a folder, the hub's cache, the hub, or peers.
child_calls           The functions that provisioning calls in child processes, with their types.
donors                Finds the peers that have a file, by asking a sample for its first byte.
first_states          Builds version 0 of a whole model from the hub's files, to spare the peers.
first_states_process  The child that turns a checkpoint into version 0 of the run's fragments.
hub_files             Gets a checkpoint's files from the hub's cache or the hub, with retries.
hub_process           The child that downloads the rest of one file from the Hugging Face hub.
joining               Finds members and serves files while a node is still getting its own.
own_data              The data of `join --data`, in a run whose members each bring their own.
peers                 Fetches a file from several peers at once, one segment after the other.
provisioner           Gets all that the learner's first step needs, and checks before it fetches.
report                Reports the fetching of a run's files to the log, terminal and page.
shards                Keeps the training shards on disk that the learner will read next.
states                Shows the progress of fetching the model, at first and when catching up.
store                 Stores the run's files, each under its name only once its digest is right.
tokenize_process      The child that turns a member's files into shards, unless it has already.
"""
