"""The Python SDK for devices, and the formats that devices share with a fleet's servers.

It needs NumPy, onnxruntime and cryptography, but neither PyTorch nor gRPC.
"""
