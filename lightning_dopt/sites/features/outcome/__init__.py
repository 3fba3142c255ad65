"""The self-check of a hosted run: did the machines together do what the script means?

It looks at what has happened, and not at the script, so it also finds causes that nobody has thought of.

================  ===========================================================================================
``observations``  what a machine has seen of its data and its model, and the part of it that the others get
``verdict``       the figures and warnings that follow from the observations of all machines
``exchange``      writes and reads observations in the background
================  ===========================================================================================
"""

__all__: list[str] = []
