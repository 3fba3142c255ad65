"""What the engine costs in time and memory, and how well that is forecast."""
