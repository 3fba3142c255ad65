"""Published data sets, whatever their rows hold: their splits and configurations, their download, and their files."""
