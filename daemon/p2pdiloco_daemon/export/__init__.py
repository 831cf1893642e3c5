"""Exports a run's model, and runs an exported one.

checkpoint  Exports a node's model as a Hugging Face checkpoint.
classify    Classifies images with an exported checkpoint of the vision task.
generate    Generates text with an exported checkpoint: continuations and chat.
push        Uploads an export to the Hugging Face hub.
"""
