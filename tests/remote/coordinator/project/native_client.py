import training

from hansa import client

while task := client.receive():
    client.send({"w": training.train(task.tensors["w"], task.round, task.config["control"])}, examples=1)
