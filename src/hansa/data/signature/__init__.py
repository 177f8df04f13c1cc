"""A model's signature: the columns, classes and preprocessing that give its weights their meaning."""
