"""Serves the model in training through OpenAI's API.

`routes.py` turns `requests.py` into commands to the rollout worker, and its answers into
`replies.py`.
"""
