"""The script of ``gpu/nodes``: an epoch of a ResNet-50 on random images in each round, with mixed precision.

    site_script.py WIDTH IMAGES PIXELS

It prints the device and the times at which each round's training starts and ends.
"""

import sys
import time

import torch
from resnet import resnet50
from torch.nn import functional as F

from hansa import client

BATCH = 64


def main(width: int, images: int, pixels: int) -> None:
    device = "cuda" if torch.cuda.is_available() else "cpu"
    x = torch.randn(images, 3, pixels, pixels, device=device)
    y = torch.randint(10, (images,), device=device)
    model = resnet50(10, width).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)

    for _ in client.rounds(model):
        start = time.time()
        for inputs, labels in zip(x.split(BATCH), y.split(BATCH), strict=True):
            optimizer.zero_grad()
            with torch.autocast(device, enabled=device == "cuda"):
                loss = F.cross_entropy(model(inputs), labels)
            loss.backward()
            optimizer.step()

        if device == "cuda":
            torch.cuda.synchronize()
        print(f"trained on {device} from {start:.4f} to {time.time():.4f}", flush=True)
        client.send(model, examples=images)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
