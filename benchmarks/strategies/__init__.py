"""One folder for each family of strategies."""
