"""``hansa watermark``: white-box and trigger-set watermarks of models (experimental)."""
