"""Adds 1 to a weight in each round."""

from hansa import client

while task := client.receive():
    client.send({"w": task.tensors["w"] + 1}, examples=1)
