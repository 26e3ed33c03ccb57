"""The life of one topic: commands in any order, under clients with default settings."""
