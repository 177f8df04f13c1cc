# Gives the node hospital-a of compose.yaml a GPU:
#   docker compose --file compose.yaml --file compose.gpu.yaml up
# The host needs the NVIDIA Container Toolkit, and the image the extra torch.
services:
  hospital-a:
    environment:
      HANSA_LIMITS_GPUS: '["all"]' # those that are reserved below
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, count: 1, capabilities: [gpu]}
