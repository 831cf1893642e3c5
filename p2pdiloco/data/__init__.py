"""Turns users' files into training examples: readers, shards and streams."""
