"""Batched generation whose tokens anyone can verify.

attention    Causal attention with sliding window and soft cap, in linear memory.
backend      The interface of a generation engine: `engine` or `vllm_engine`.
cache        The KV cache: one budget for running sequences and reusable prefixes.
call_syntax  Infers a model's tool-call syntax from how its template renders probes.
costs        The cost model that picks the speculative draft length.
engine       The rollout engine: continuous batching with speculative decoding.
fused_llama  A fused packed pass for Llama: the same math in a third of the calls.
model_check  Prepares a model for the engine and checks its logits, or refuses it.
pace         Measures the engine's speed on real work, for the dispatcher.
packed       One forward pass over the new tokens of many sequences, without padding.
policy       Validates requests against a model, and casts and replaces its weights.
prefixes     The prefix cache: a tree of the keys and values of token blocks.
prompting    Encodes text and messages as a model's prompt, and decodes its answer.
request      The engine's requests, results and per-request state.
routing      Finds the tokens at which a mixture of experts nearly chose other experts.
rows         The working key-value cache: one row of slots per running sequence.
sampling     The sampling rule: a token from logits, and whether it is certain.
scheduler    Schedules requests: bounded queue, in-order admission, chunked prefill.
suffix       Drafts tokens from earlier text: SuffixDecoding (arXiv 2411.04975).
tool_calls   Tools and their calls in a model's own format.
verify       Makes tokens independent of batching, caching and drafts.
vllm_engine  The vLLM backend: vLLM computes logits and drafts, and our rule picks the tokens.
vllm_runner  Starts vLLM, gives it weights, and shows each step before it samples.
"""
