"""Low-rank methods: loss, memory and time."""
