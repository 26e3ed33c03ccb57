"""Times each feature through each interface, with a small and a large input, beside a floor."""
