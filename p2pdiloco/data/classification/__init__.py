"""Images for classification: `reader.py` finds and scales them, and `shards.py` stores them."""
