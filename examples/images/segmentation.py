"""Three hospitals train a MONAI 3D U-Net on volumes of different sizes, behind secure aggregation.

python segmentation.py [ROUNDS]

The volumes are synthetic: a lesion in noise, which is bright, faint or dark depending on the hospital's scanner. The program
therefore shows how to connect MONAI, and says nothing about the gain on real scans. For those, list NIfTI files in
``loader``; the transforms stay the same.
"""

import sys
import tempfile
from pathlib import Path

import numpy as np
import torch
from monai import data, inferers, losses, metrics, transforms
from monai.networks import nets

import hansa as hs

KEYS = ["image", "label"]
PATCH = (16, 16, 16)
CONTRASTS = {"north": 2.5, "south": 1.0, "west": -2.0}
LOSS = losses.DiceCELoss(sigmoid=True)


def make_model():
    return nets.UNet(
        spatial_dims=3, in_channels=1, out_channels=1, channels=(8, 16, 32), strides=(2, 2), num_res_units=1
    )


def loader(split, root):
    images = sorted(Path(root, split).glob("*_image.npy"))
    files = [{"image": image, "label": image.with_name(image.name.replace("_image", "_label"))} for image in images]

    steps = [transforms.LoadImaged(KEYS), transforms.NormalizeIntensityd("image")]
    if split == "train":
        steps.append(transforms.RandCropByPosNegLabeld(KEYS, "label", PATCH, num_samples=4))
        steps.append(transforms.RandFlipd(KEYS, prob=0.5))

    # MONAI has its own generators. Hansa seeds torch's for each party and round, so draw their seed from it.
    seed = int(torch.randint(2**31, ()))
    pipeline = transforms.Compose(steps).set_random_state(seed)
    return data.DataLoader(data.Dataset(files, pipeline), batch_size=1, shuffle=split == "train")


def train(model, batches, context):
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    context.keep(optimizer=optimizer)  # Adam's state stays at the hospital from round to round

    total_loss = 0.0
    for batch in batches:
        loss = LOSS(model(batch["image"]), batch["label"])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total_loss += loss.item()
    return {"loss": total_loss / len(batches)}


@torch.no_grad()
def evaluate(model, batches):
    dice = metrics.DiceMetric()
    total_loss = 0.0
    for batch in batches:
        logits = inferers.sliding_window_inference(batch["image"], PATCH, sw_batch_size=8, predictor=model)
        dice(logits > 0, batch["label"])
        total_loss += LOSS(logits, batch["label"]).item()
    return {"loss": total_loss / len(batches), "dice": dice.aggregate().item()}


def make_volume(contrast, rng):
    """Return a noisy volume with one spherical lesion, and the lesion's mask."""
    shape = rng.integers(24, 36, 3)
    centre = rng.integers(8, shape - 8)
    squared_distances = ((np.indices(tuple(shape)).T - centre) ** 2).sum(-1)

    mask = (squared_distances < rng.integers(25, 64)).astype(np.uint8)
    image = (contrast * mask + rng.normal(size=mask.shape)).astype(np.float32)
    return image, mask


def write_hospitals(folder, volumes):
    """Write each hospital's training and test volumes, and return its folder by name."""
    rng = np.random.default_rng(0)
    for name, contrast in CONTRASTS.items():
        for split in ("train", "test"):
            target = folder / name / split
            target.mkdir(parents=True)
            for index in range(volumes):
                image, mask = make_volume(contrast, rng)
                np.save(target / f"{index}_image.npy", image[None])
                np.save(target / f"{index}_label.npy", mask[None])
    return {name: folder / name for name in CONTRASTS}


def federate(hospitals, rounds):
    plan = hs.Plan(
        protocol=hs.FedAvg(rounds=rounds, cohort=len(hospitals)),
        learner=hs.learners.TorchLoop(model=make_model, train=train, test=evaluate),
        aggregation=hs.clip(20.0) | hs.secure_sum(),
    )
    parties = hs.data.local({name: {"root": str(root)} for name, root in hospitals.items()}, loader=loader)
    return hs.simulate(plan, parties)


def main(rounds=30):
    with tempfile.TemporaryDirectory() as folder:
        run = federate(write_hospitals(Path(folder), volumes=6), rounds)

    for name, scores in run.history[-1].parties.items():
        print(f"{name:<6} Dice {scores['dice']:.3f} on its own test volumes")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
