"""Divides one data set into a file or folder for each simulated client, for programs that read their own data."""
