"""The planner's choice of a method."""
