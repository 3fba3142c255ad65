"""Comparisons of gossip and federated methods on images."""
