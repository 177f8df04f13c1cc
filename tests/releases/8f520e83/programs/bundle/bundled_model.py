import numpy as np


def build():
    return {"w": np.zeros(1, np.float32)}
