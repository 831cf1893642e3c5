"""`p2pdiloco train`: does the owner's whole job, from writing the spec to exporting the model."""

from p2pdiloco_daemon.workflows.train.options import TrainOptions
lazy from p2pdiloco_daemon.workflows.train import job  # The help need not wait for this.


def run(options: TrainOptions) -> int:
    """Does the owner's whole job, from a model and data to the exported result.

    It writes a run's description and key as `new` does, prints the invites, checks and serves the
    run as `bootstrap` does, and trains here as `join` does. Typed again after Ctrl-C or a crash, it
    resumes. Other options, an edited or copied FILE, or a change of the data or the model that the
    options name, make it another run. `train FILE` alone always resumes. Exit status 0 means that
    the model is written.

    Example: p2pdiloco train --model Qwen/Qwen3-0.6B --data chats.jsonl --invite anna ben
    """
    return job.run_train(options)
