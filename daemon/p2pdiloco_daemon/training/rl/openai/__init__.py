"""Serves the model in training through OpenAI's API.

`routes.py` has the HTTP handlers. `requests.py` validates a request and turns it into commands for
the rollout worker, and `replies.py` builds the response from the worker's answers.
"""
