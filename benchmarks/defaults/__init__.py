"""Keep the tables about ``slow_link`` in step with its defaults."""
