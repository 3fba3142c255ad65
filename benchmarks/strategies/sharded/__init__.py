"""One model on several ranks: shards, split layers and experts."""
