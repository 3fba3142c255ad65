"""Differential privacy: what it costs, and an audit of its epsilon."""
