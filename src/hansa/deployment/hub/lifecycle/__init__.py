"""The rules of the run state machine: run slots, the causes of failures, and offline nodes."""
