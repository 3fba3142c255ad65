"""The proof of the second promise of CONTRIBUTING.md: frozen files of every format."""
