"""The owner's peer: it admits newcomers, follows the merges and keeps the best model."""
