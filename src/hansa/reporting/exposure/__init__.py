"""The main table and the main figure of a study that names its exposure."""
