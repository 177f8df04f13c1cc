"""Feature encoding: the missing-value policy, imputation, categorical encoding and scaling."""
