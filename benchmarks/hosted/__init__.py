"""Hosted runs between two emulated machines: their speed, and one script of faults for them and for other libraries."""
