"""Train a character recognizer with FEMNIST's writers, personalize it, and compare it with local and pooled training.

python run.py [DATA_FOLDER]
"""

import sys
from pathlib import Path

import hansa as hs
from hansa.benchmarks.data import femnist
from hansa.data.public import locate

HERE = Path(__file__).resolve().parent
MAX_WRITERS = 105


def extract_features(images):
    """Shrink images to 14 x 14 pixels, which a small network learns quickly, and scale the ink to about unit variance."""
    brightness = images.reshape(len(images), 14, 2, 14, 2).mean(axis=(2, 4))
    return 3 * (1 - brightness.reshape(len(images), 14 * 14))


def load_writers(folder):
    """Return one party for each writer, with LEAF's split into training and test images."""
    everyone = femnist.load_split(folder, reduced=False).parties

    writers = {}
    for index, name in enumerate(everyone.names[:MAX_WRITERS]):
        shard = everyone.shard(index)
        writers[name] = (extract_features(shard.train.x), shard.train.y, extract_features(shard.test.x), shard.test.y)
    return hs.data.from_parties(writers, classes=everyone.classes)


def main(data_folder=None):
    writers = load_writers(locate("femnist", data_folder))
    run = hs.simulate(HERE / "plan.toml", writers, baselines=True, baseline_parties=MAX_WRITERS)

    print(run.gains)
    run.gains.plot(HERE / "result.svg")


if __name__ == "__main__":
    main(*sys.argv[1:])
