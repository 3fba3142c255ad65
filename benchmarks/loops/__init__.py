"""Plans in training loops other than Lightning's."""
