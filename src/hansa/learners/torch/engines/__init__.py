"""Local training in the plain module: the sequential engine, DP-SGD, and the step that they share."""
