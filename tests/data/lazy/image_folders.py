"""Writes folders of small images."""

import numpy as np
from PIL import Image


def write_images(root, **counts):
    for name, count in counts.items():
        (root / name).mkdir(parents=True)
        for index in range(count):
            pixels = np.random.default_rng(index).integers(0, 60, (12, 16, 3), np.uint8)
            pixels[..., "abc".find(name[0])] += 150
            Image.fromarray(pixels).save(root / name / f"{index}.png")
    return f"folder:{root}"
