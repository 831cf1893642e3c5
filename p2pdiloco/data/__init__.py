"""Turns users' files into training examples: readers, shards and streams.

arrow_rows      Reads rows from Parquet and Arrow files in small batches.
cells           Checks and converts single values of a row.
chat            Renders a chat with its template, and finds the assistant's turns.
chat_exports    Reads the exports of chat programs whose roles are clear, and recognizes others.
context_parts   Locates the parts of a rendered answer that are marked not to be learnt.
conversations   Builds a conversation from a row: messages, or a prompt and its answer.
csv_rows        Reads rows from CSV and TSV as spreadsheets save them.
dealt_stream    Reads the data blocks that `protocol.dealer` assigns to the learner.
decoding        Decodes a byte stream: detects the encoding and normalizes line ends.
examples        Turns records into examples, lazily and in file order.
held_out        Chooses the rows to hold out, so that they are unseen and training loses little.
hub             Finds a dataset's files with `datasets`, and opens them for streaming.
image_decoding  Decodes an image file to upright 8-bit RGB, or says why it cannot be used.
image_folders   Finds images in class folders, with or without folders for the splits.
image_shards    Writes images as one held-out shard and many training shards.
image_tables    Reads images and labels from a hub dataset, a saved one, or Parquet.
images          Reads the vision task's images, and scales them to the model's size.
json_rows       Reads rows from JSON Lines and from JSON, holding about one row at a time.
judgement       Judges whether the data has arrived in the examples, and whether answers end.
limits          Limits on input, and the errors for unusable files and rows.
long_chats      Shortens a conversation before rendering, without changing its start.
marks           Reads the flags that say whether a row, message or part is to be learnt.
packing         Packs documents into windows of equal length, without padding.
parts           Reads the content of a message: text, or a list of parts.
paths           Finds the files that a spec's paths, folders and glob patterns name.
preparation     Turns a spec's data into examples, going on where it was interrupted.
prompts         Reads the rows of an rl task: a `prompt`, and any other columns.
reader          Reads a spec's data as documents and conversations.
reasoning       Finds an answer's reasoning, and puts it where a chat template expects it.
records         The data pipeline's shared types: records, examples, and a report.
rows            Turns a row into a document or a conversation, by its columns.
segments        Saves examples while they are made, so that tokenizing can resume.
shards          Writes examples as a held-out shard and training shards, and reads them.
sources         Lists the files of a spec's data with their sizes, and refuses too much.
spool           Splits rows into even samples, in bounded memory, through a temp file.
stream          A node's endless, resumable stream of examples from the shards it holds.
tokenizer       Loads a run's tokenizer, and refuses one that would misread the data.
turns           Converts messages to the form that chat templates take.
unpacking       Detects binary formats, and unpacks compressed files and archives.
unused          Warns of unused columns and keys that could change what is learnt.
validation      Reads the owner's validation files, which are then the held-out data.
"""
