"""Ways to learn without plain backpropagation, or without gradients."""
