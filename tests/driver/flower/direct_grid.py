"""A grid for Flower's own strategies, against which the tests compare Hansa."""

import itertools


class DirectGrid:
    """Calls ``answer`` with each message, in the order in which they are sent."""

    def __init__(self, node_ids, answer, run=None):
        self.run = run
        self._node_ids = list(node_ids)
        self._answer = answer
        self._numbers = itertools.count(1)
        self._replies = {}

    def get_node_ids(self):
        return list(self._node_ids)

    def push_messages(self, messages):
        ids = []
        for message in messages:
            message_id = str(next(self._numbers))
            vars(message.metadata)["_message_id"] = message_id  # normally the SuperLink assigns it
            self._replies[message_id] = self._answer(message)
            ids.append(message_id)
        return ids

    def pull_messages(self, message_ids):
        return [self._replies.pop(message_id) for message_id in message_ids]

    def send_and_receive(self, messages, timeout=None):
        return self.pull_messages(self.push_messages(messages))
