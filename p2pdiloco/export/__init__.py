"""Writes a run's results: checkpoint, GGUF file and model card.

`origin.py` keeps the original checkpoint's files, so that `weights.py` can write the trained model
with the same names and settings. `gguf_file.py` converts the result for llama.cpp and Ollama,
and `ollama_fit.py` chooses the type of that file for a graphics card.
`ollama/` translates the chat template for the Modelfile.
"""
