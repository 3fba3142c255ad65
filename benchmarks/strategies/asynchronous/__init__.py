"""Workers without a common step."""
