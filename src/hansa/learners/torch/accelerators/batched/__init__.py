"""The batched engine, which runs any model's own ``forward`` for several parties at once."""
