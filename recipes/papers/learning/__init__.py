"""Ways to learn without plain backpropagation, or without gradients; see docs/measurements/other_learning.md."""
