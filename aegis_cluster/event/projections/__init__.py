"""What a projection's runner needs beside its target: rebuilds, and its records in the target."""
