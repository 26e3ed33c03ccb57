"""Text for people and logs, and text that comes from others and cannot be trusted."""
