"""Codecs that turn outer gradients into bytes and back.

Read first:
quantize        The interface of a codec, which packs one piece of a vector.
codec           The payload format: a header, then zstd frames of quantized pieces.
sparse          The codec `sparse`: the largest values of each chunk, in 2 bits.
error_feedback  Error feedback: what was not merged enters the next contribution.
"""
