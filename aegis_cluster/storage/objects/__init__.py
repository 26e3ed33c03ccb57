"""The formats in which a log's frames are kept in an archive."""
