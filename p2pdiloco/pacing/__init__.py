"""When a sync is due, and how long a busy machine may defer it."""
