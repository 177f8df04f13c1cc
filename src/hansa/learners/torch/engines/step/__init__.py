"""The gradient of one local step, for arrays and for lazy data, with an algorithm's step rule, loss term and logit offsets."""
