"""The I/O that a task needs beside its learner. Text and chat need none."""
