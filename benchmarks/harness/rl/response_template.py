"""Tells TRL how to parse a model's tool calls."""

RESPONSE_TEMPLATE = {
    "defaults": {"role": "assistant"},
    "start_anchor": "<|im_start|>assistant\n",
    "fields": {
        "tool_calls": {
            "open_pattern": r"@\s*(?P<name>[\w.-]+)\s*(?=\{)",
            "close_pattern": r"(?<=\})",
            "repeats": True,
            "content": "json",
            "transform": {
                "type": "function",
                "function": {"name": "{name}", "arguments": "{content}"},
            },
        },
        "content": {"close": "<|im_end|>", "content": "text"},
    },
}
"""The calls of the warm start's chat template, for TRL, which cannot derive their syntax."""
