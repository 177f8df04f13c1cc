"""What machines of earlier releases send, expect and compute differently."""
