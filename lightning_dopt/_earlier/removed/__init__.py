"""Code that only programs and checkpoints of earlier releases use. It is imported when one does."""
