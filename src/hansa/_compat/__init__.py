"""What remains of the support for earlier releases."""
