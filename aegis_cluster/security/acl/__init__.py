"""ACLs: their model, their presets, and the one function that decides by them."""
