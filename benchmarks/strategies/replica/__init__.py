"""Servers with several devices each: bytes, step times and losses beside DDP and its peers."""
