"""From files as people have them to training examples: readers, tokenizing, shards, streams."""
