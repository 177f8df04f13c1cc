"""Runs one round inside the user's own PyTorch training: a plain loop, a Hugging Face ``Trainer`` or a Lightning ``Trainer``.

Scripts and the in-process learners share this code, so both train alike. It is copied into a script's environment with the rest
of :mod:`hansa.client`. It must therefore import nothing else of Hansa, and run on Python 3.9. Its modules import PyTorch, so
``hansa.client`` loads them only once the script has imported PyTorch itself.
"""
