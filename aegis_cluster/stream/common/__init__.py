"""Values and helpers that all layers of stream processing use."""
