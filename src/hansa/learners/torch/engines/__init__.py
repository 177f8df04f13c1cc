"""Training engines of the PyTorch learner: sequential, batched over clients, and DP-SGD."""
