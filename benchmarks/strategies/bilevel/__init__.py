"""Bilevel methods."""
