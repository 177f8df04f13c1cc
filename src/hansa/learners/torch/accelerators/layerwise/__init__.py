"""The layerwise engine: a group of parties passes through the model as one batch, each with its own weights."""
