"""The requests that a node has refused, and the change of ``node.toml`` with which an administrator can admit each."""
