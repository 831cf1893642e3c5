"""Reads a model's sizes from the config in a spec, without transformers."""

from dataclasses import dataclass

from p2pdiloco.spec import RunSpec

_KEYLESS_LAYERS = frozenset({"conv", "linear_attention", "mamba"})
"""The types of layer that have a state of fixed size in place of keys and values."""
_STATE_VALUE_BYTES = 4
"""Recurrent states are in float32 whatever the model's precision."""


@dataclass(frozen=True, slots=True)
class ConfigSizes:
    """The sizes of a model. A size that the config lacks is 0, as is every size of a preset."""

    vocabulary_size: int
    width: int
    num_layers: int
    num_heads: int
    num_key_value_heads: int
    head_size: int
    num_patches: int
    """The positions of an image in a vision transformer."""
    has_own_head: bool = False
    """Whether the head is not tied to the embedding."""
    reads_weights: bool = False
    """Whether the model's code multiplies by a linear layer's weight itself, as Mamba's does."""
    num_table_values: int = 0
    """The size of the lookup tables, with a vector for each token and layer or for each n-gram."""
    num_positions: int = 0
    """The length of a language model's context."""
    has_windows: bool = False
    """Whether some layers attend only within a window or a chunk, for which they need a mask."""
    window_tokens: int = 0
    """The length of a sliding window."""
    layer_types: tuple[str, ...] = ()
    """The type of each layer, such as "sliding_attention", if the config lists them."""
    model_type: str = ""
    num_state_values: int = 0
    """An upper bound on the state of one recurrent or convolutional layer, for one sequence."""
    index_size: int = 0
    """The size of the further key by which sparse attention chooses its tokens."""

    @property
    def num_end_values(self) -> int:
        """The size of the embeddings and the head together."""
        num_matrices = 2 if self.has_own_head else 1
        return num_matrices * self.vocabulary_size * self.width + self.num_table_values

    def cache_bytes(self, length: int, value_bytes: int) -> int:
        """Returns an upper bound on one sequence's cache, for keys of this many bytes a value."""
        num_keyless = sum(kind in _KEYLESS_LAYERS for kind in self.layer_types)
        token_values = 2 * self.num_key_value_heads * self.head_size + self.index_size
        key_bytes = (self.num_layers - num_keyless) * length * token_values * value_bytes
        # If the config does not say which layers have a state, any of them may.
        num_states = num_keyless or self.num_layers
        return key_bytes + num_states * self.num_state_values * _STATE_VALUE_BYTES


def config_sizes(spec: RunSpec) -> ConfigSizes:
    """Returns the sizes of the run's model, or of its text model if it is multimodal."""
    table = spec.architecture.config or {}
    text_config = table.get("text_config")
    sizes = text_config if isinstance(text_config, dict) else table

    def size(*names: str) -> int:
        for name in names:
            value = sizes.get(name)
            if isinstance(value, int):
                return value
        return 0

    num_heads = size("num_attention_heads", "n_head", "n_heads", "attention_heads")
    width = size("hidden_size", "n_embd", "d_model")
    layer_table_values = size("vocab_size_per_layer_input") * size("hidden_size_per_layer_input")
    ngram_table_values = size("ngram_vocab_size_base") * size("ple_embed_dim")
    ngram_layers = sizes.get("ple_layer_ids")
    table_values = size("num_hidden_layers") * layer_table_values
    if isinstance(ngram_layers, list):
        table_values += len(ngram_layers) * ngram_table_values
    layer_types = sizes.get("layer_types")
    # A recurrent layer has a vector for each of its channels. It convolves those channels and the
    # keys and queries, which are no wider. The layers of LFM only convolve.
    delta_rule_channels = size("linear_num_value_heads") * size("linear_value_head_dim")
    num_channels = delta_rule_channels or width * max(1, size("mamba_expand", "expand"))
    channel_values = size("linear_key_head_dim", "mamba_d_state", "state_size")
    kernel_size = size("linear_conv_kernel_dim", "mamba_d_conv", "conv_kernel", "conv_L_cache")
    return ConfigSizes(
        vocabulary_size=size("vocab_size"),
        width=width,
        num_layers=size("num_hidden_layers", "n_layer", "n_layers", "num_layers"),
        num_heads=num_heads,
        num_key_value_heads=size("num_key_value_heads") or num_heads,
        head_size=size("head_dim") or width // max(1, num_heads),
        num_patches=(size("image_size") // max(1, size("patch_size"))) ** 2,
        has_own_head=(table | sizes).get("tie_word_embeddings") is False,
        reads_weights=sizes.get("model_type") in ("mamba", "falcon_mamba", "jamba", "zamba"),
        num_table_values=table_values,
        num_positions=size("max_position_embeddings", "n_positions"),
        has_windows=bool(size("sliding_window", "attention_chunk_size")),
        window_tokens=size("sliding_window"),
        layer_types=tuple(map(str, layer_types)) if isinstance(layer_types, list) else (),
        model_type=str(sizes.get("model_type", "")),
        num_state_values=num_channels * (channel_values + 3 * kernel_size),
        index_size=size("indexer_head_dim"),
    )
