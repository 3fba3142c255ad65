"""Code that several benchmarks share: ranks behind links, stored runs, and the docs' tables and pictures from them."""
