"""The adapter that derives the records of facts for components that were written for an earlier release."""
