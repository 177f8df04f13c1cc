"""The adapters that :func:`hansa.client.patch` installs in a trainer. They serve tasks with :mod:`hansa.client.torch`."""
