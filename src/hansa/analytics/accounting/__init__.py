"""The accounting of an answer: the rows that were read, excluded and used, and the labels that some sites lack."""
