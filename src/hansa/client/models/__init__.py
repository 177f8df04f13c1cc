"""A :class:`~hansa.client.tensors.ModelView` for each framework. None imports a library that the script has not."""
