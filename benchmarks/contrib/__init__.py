"""What serves single papers."""
