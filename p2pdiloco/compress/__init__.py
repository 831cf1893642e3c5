"""Codecs that turn outer gradients into bytes and back.

bf16            The codec `bf16`: the upper 16 bits of each value, rounded to nearest even.
block_int       The codecs `int8` and `int4`: integers with one scale per block.
codec           The payload format: a header, then zstd frames of quantized pieces.
difference      Delta coding of a vector against the copy that the receiver holds.
error_feedback  Error feedback: what was not merged enters the next contribution.
float32         The codec `float32`: lossless, 32 bits per value.
quantize        The interface of a codec, which packs one piece of a vector.
sparse          The codec `sparse`: the largest values of each chunk, in 2 bits.
"""
