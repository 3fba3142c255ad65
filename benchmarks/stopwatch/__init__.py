"""Whole fits on two machines behind a limited link, timed from the call of ``fit`` to its return."""
