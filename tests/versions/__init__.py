"""Each release and this one read the same data, and the tables of formats are correct."""
