"""What the programs of this release share."""
