"""Virtual devices: any number of installations in one process, which run the Python SDK's code against a real gateway."""
