"""`aegis partition recover` and `aegis cluster recover`: the way back from a lost majority."""
