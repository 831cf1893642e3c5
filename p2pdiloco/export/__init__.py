"""Writes a run's results: checkpoint, GGUF file and model card.

attached         Exports a model that the members' scripts build.
card             An export's model card: its README.md, with the hub's metadata.
gguf_file        Converts an exported language model to GGUF, for llama.cpp and Ollama.
gguf_vocabulary  Writes a tokenizer in GGUF's terms.
lessons          Reads the system message and the special tokens of a run's examples.
modelfile        Writes Ollama's Modelfile: chat template, stop tokens and sampling.
origin           Keeps a run's original checkpoint files, so any member can export them.
same_tokens      Compares a run's tokens with those that other programs make.
settings         Writes the JSON files of an export.
streaming        Gives an export the tensors of a model whose frozen base stays in its files.
tensor_names     Maps a checkpoint's tensor names to the model's, as transformers does.
weights          Writes a model with its original checkpoint's names, shards and settings.
"""
