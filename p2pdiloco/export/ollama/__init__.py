"""Translates a chat template from Jinja into Ollama's template language, which is Go's.

We do not read the Jinja. `probing.py` renders chats of placeholders with it, and notes which text
surrounds each message under which conditions. The result is the `Layout` of `layout.py`, which
`go_template.py` writes as a Go template. `comparison.py` reports where a layout differs from the
Jinja.
"""
