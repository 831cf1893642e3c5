"""The node's status, declared in `view` and served by `app` as page, JSON and metrics."""
