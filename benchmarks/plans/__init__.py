"""Published methods: loss, bytes and time of local updates and gossip."""
