"""Object stores and directories, for backups and for the old records of tiered topics."""
