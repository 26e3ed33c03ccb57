"""`aegis doctor`: checks limits, clocks, disks, ports and open doors, and says what to do."""
