"""Serves the model in training through OpenAI's API.

replies   The response documents of OpenAI's API, whole or as the events of a stream.
requests  The request bodies of OpenAI's API, and their commands to the worker.
routes    Serves the model in training through OpenAI's API.
"""
