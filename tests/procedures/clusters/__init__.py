"""What an admin does to a cluster without an archive, while an engine keeps writing."""
