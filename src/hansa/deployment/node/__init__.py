"""The node, a data owner's daemon: its connection to the hub, the owner's control socket and the reviews."""
