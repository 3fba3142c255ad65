"""Windows, as far as Wine can show it."""
