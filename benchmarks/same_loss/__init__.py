"""The time to the same loss, against the best that torch gives for free."""
