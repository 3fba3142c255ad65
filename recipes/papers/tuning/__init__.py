"""Choices before and around training: the starting point, outer learning rates and the architecture.

**Tune the learning rate before you teleport**: a larger one did as much in our runs. ``Teleport`` works on one device, with
DDP, and with a ``ReplicaStrategy`` that waits for all ranks, but not in private runs. ``replay`` needs a step that is a pure
function, so it is for small models outside a Trainer.
"""
