"""Ways to learn without plain backpropagation, or without gradients; see docs/reference/recipes.md."""
