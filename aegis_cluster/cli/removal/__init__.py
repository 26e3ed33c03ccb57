"""The commands that remove what a feature has set up."""
