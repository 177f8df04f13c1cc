"""The code that runs inside a driver's process. Like the rest of ``hansa.client``, it needs only NumPy and safetensors."""
