"""The engine for a GPU: several copies of the model replay a recorded step, each on its own stream."""
