"""The data catalogue: a node publishes the schemas of the datasets that its owner selects, and the hub lists them."""
