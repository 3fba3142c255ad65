"""Rules to combine messages, when a worker is broken."""
