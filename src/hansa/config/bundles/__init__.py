"""Code bundles: content-addressed sets of source files that travel with a plan."""
