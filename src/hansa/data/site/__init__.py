"""One site's data, prepared for a plan in the same way at a node and in a simulation."""
