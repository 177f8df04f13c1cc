"""The parts of local training that the learners of all frameworks share."""
