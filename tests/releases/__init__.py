"""The proof of the two promises of CONTRIBUTING.md: public names, and frozen files of every format."""
