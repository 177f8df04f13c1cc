"""What queries declare to the output checker, and how it takes part in them."""
