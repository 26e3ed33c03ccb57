"""`aegis worker`: the command, the parent that keeps its processes running, and each child."""
