"""How the runs of releases up to 0.6.0 read their data. They continue so, and no new run uses these rules."""
